"""The dashboard's usage, stacks and flame graphs, in headless Chromium. FTRAY_SCREENSHOTS=FOLDER saves images."""

from __future__ import annotations

import sys
import time
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect
from support.browser import CHROMIUM, LOOKS, chromium, inspect, opened, visit
from support.dashboard_scene import MARKUP
from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.util.state import get_task

ftray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed"),
    pytest.mark.timeout(240),
    pytest.mark.needs("chromium"),
]


def read_batch():
    time.sleep(0.02)


def forward():
    time.sleep(0.03)


def backward():
    time.sleep(0.05)


forward.__code__ = forward.__code__.replace(co_name=MARKUP, co_qualname=MARKUP, co_filename=f"/{MARKUP}.py")


def step():
    forward()
    backward()


def train():
    while True:
        read_batch()
        step()


def decode():
    return len(b"x" * (64 << 20))


class Embeddings:
    def __init__(self):
        self.table = b"x" * (300 << 20)

    def serve(self):
        train()


@pytest.fixture(scope="module")
def scene():
    with Cluster(heads=1, nodes=1, include_dashboard=True, fsync=False) as cluster:
        cluster.connect(log_to_driver=False)
        actor = ftray.remote(num_cpus=0)(Embeddings).options(name="vectors").remote()
        ftray.get(ftray.remote(decode).remote())
        refs = [ftray.remote(train).remote(), actor.serve.remote()]
        wait_until(lambda: all(get_task(ref).state == "RUNNING" for ref in refs), 30)
        routes = {"task": f"tasks/{refs[0].hex()[:32]}", "actor": f"actors/{actor._actor_id}"}
        routes["job"] = f"jobs/{ftray.get_runtime_context().get_job_id()}"
        yield SimpleNamespace(url=cluster.dashboard_urls[0], token=cluster.token, routes=routes)
        ftray.shutdown()


@pytest.fixture(scope="module")
def browser(scene):
    with chromium() as launched:
        yield launched


def record(page):
    page.get_by_label("Duration").select_option("2")
    page.get_by_role("button", name="Record a flame graph").click()
    flame = page.get_by_role("group", name="Flame graph")
    expect(flame).to_contain_text("backward")
    return flame


@pytest.mark.parametrize(("look", "kind"), list(zip(LOOKS, ("job", "task", "actor"))))
def test_usage_stacks_and_a_flame_graph_are_shown_and_legible(browser, scene, look, kind):
    with opened(browser, scene.url, scene.token, look) as page:
        visit(page, "usage")
        largest = page.get_by_role("region", name="Processes").locator("tbody tr").first
        expect(largest).to_contain_text("vectors")
        assert 300 <= int(largest.locator("td").last.inner_text().removesuffix(" MiB")) < 400
        expect(page.get_by_role("region", name="Functions")).to_contain_text("decode")
        problems = inspect(page, f"{look}-usage")
        visit(page, "actors")
        assert "vectors" in page.locator("main").inner_text()
        problems += inspect(page, f"{look}-actors-usage")

        visit(page, scene.routes[kind])
        expect(page.locator("main")).to_contain_text("CPU time")
        page.get_by_role("button", name="Show stacks").click()
        expect(page.get_by_role("region", name="Profile")).to_contain_text(" train")
        problems += inspect(page, f"{look}-{kind}-stacks")
        flame = record(page)
        expect(flame).to_contain_text("<b>bold</b>\\x1b[31m")
        assert page.locator("main img, main b").count() == 0 and not page.evaluate("window.hacked")
        problems += inspect(page, f"{look}-{kind}-flame")
    assert not problems


def test_a_box_zooms_in_and_out(browser, scene):
    with opened(browser, scene.url, scene.token) as page:
        visit(page, scene.routes["task"])
        flame = record(page)
        flame.get_by_role("button", name="step", exact=True).click()
        expect(flame).not_to_contain_text("read_batch")
        page.get_by_role("button", name="Zoom out").click()
        expect(flame).to_contain_text("read_batch")


def test_a_driver_has_a_page_of_its_own(browser, scene):
    with opened(browser, scene.url, scene.token) as page:
        visit(page, "usage")
        page.get_by_role("link", name="driver", exact=True).click()
        expect(page.locator("h1")).to_contain_text("Driver")
        page.get_by_role("button", name="Show stacks").click()
        expect(page.get_by_role("region", name="Profile")).to_contain_text("MainThread")
        assert not inspect(page, "light-driver")
