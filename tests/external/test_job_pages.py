"""A job's pages in headless Chromium: its files, names and restarts, and what Overview says of them."""

from __future__ import annotations

import getpass
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import expect
from support.browser import CHROMIUM, LOOKS, chromium, inspect, opened, visit
from support.processes import wait_until
from support.submitted_jobs import client_of

from ftray.base.wire.tokens import Tokens
from ftray.cluster_utils import Cluster

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed"),
    pytest.mark.timeout(240),
    pytest.mark.needs("chromium"),
]

JOB = "team/run #1?50%"
ROUTE = f"jobs/{quote(JOB, safe='')}"
ODD_NAME = '<img src=x onerror="window.hacked=1">\r\nset-cookie: é.txt'
MODEL = bytes(range(256)) * 20_000
"""More than one piece of a download."""
TRAIN = f"""
import os, time, ftray

for percent in range(0, 101, 20):
    print(f"\\repoch {{percent}}%", end="", flush=True)
print(flush=True)  # The line ends before the output of a worker can arrive.
ftray.init()
os.makedirs("out", exist_ok=True)
for name, data in (("out/model.bin", bytes(range(256)) * 20_000), ({ODD_NAME!r}, b"odd"), ("empty", b"")):
    with open(name, "wb") as file:
        file.write(data)

class Store:
    def ping(self):
        print("stored")

store = ftray.remote(num_cpus=0)(Store).options(name="weights", lifetime="detached", get_if_exists=True).remote()
ftray.get(store.ping.remote())
print("trained", flush=True)
time.sleep(3600)
"""
CYCLE = """
import ftray

@ftray.remote(num_cpus=0, max_concurrency=1)
class Peer:
    async def ask(self, other, back):
        return await other.ask.remote(back, other)

ftray.init()
first, second = Peer.remote(), Peer.remote()
ftray.get(first.ask.remote(second, first))
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, include_dashboard=True, fsync=False) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster, tmp_path_factory):
    """The client that has submitted `JOB`, which runs on a node of its own."""
    folder = tmp_path_factory.mktemp("upload")
    (folder / "train.py").write_text(TRAIN)
    cluster.add_node(1)
    client = client_of(cluster)
    environment = {"working_dir": str(folder), "env_vars": {"FTRAY_CHECKPOINT_DIR": str(folder.parent / "saved")}}
    client.submit_job(entrypoint="python train.py", submission_id=JOB, runtime_env=environment, max_restarts=2)
    has_trained(client, 1)
    return client


def has_trained(client, times):
    wait_until(lambda: client.get_job_logs(JOB).count("trained") == times, 60)


@pytest.fixture(scope="module")
def browser(cluster):
    with chromium() as launched:
        yield launched


@pytest.fixture(scope="module")
def page(browser, cluster, client):
    with opened(browser, cluster.dashboard_urls[0], cluster.token) as page:
        yield page


def command(cluster, *words):
    environment = {**os.environ, **cluster.environ, "COLUMNS": "300"}
    words = [sys.executable, "-m", "ftray.cli", *words]
    return subprocess.run(words, env=environment, check=True, capture_output=True, text=True).stdout


def check_looks(page, name):
    """The page must be legible on a phone, and wide."""
    for look in ("phone", "light"):
        page.set_viewport_size(LOOKS[look]["viewport"])
        assert not inspect(page, f"{look}-{name}")


def test_a_job_has_a_page_with_its_submitter_its_output_and_its_links(page, client):
    submitter = f"{getpass.getuser()}@{socket.gethostname()}"
    visit(page, "jobs")
    expect(page.get_by_role("row", name=JOB)).to_contain_text(submitter)
    check_looks(page, "jobs-by")
    page.get_by_role("link", name=JOB).click()
    expect(page.get_by_role("region", name="Details")).to_contain_text(f"Submitted by{submitter}")
    expect(page.get_by_role("log")).to_contain_text("trained")
    assert re.findall(r"epoch \d+%", page.get_by_role("log").inner_text()) == ["epoch 100%"]
    page.locator("main").get_by_role("link", name="Task stream").click()
    expect(page.locator("h1")).to_have_text("Task stream")
    assert "job_id=" in page.url
    page.go_back()
    page.locator("main").get_by_role("link", name="Actors").click()
    expect(page.get_by_role("row", name="weights")).to_contain_text("MiB")
    for route in (ROUTE.replace("%2F", "/"), f"jobs/{client.get_job_info(JOB).job_id}"):
        visit(page, route)
        expect(page.locator("h1")).to_have_text(f"Job {JOB}")


def test_the_files_are_listed_as_text_and_downloaded(page):
    visit(page, ROUTE)
    files = page.get_by_role("region", name="Files")
    expect(files.locator("tbody tr")).to_have_count(3)
    expect(files).to_contain_text(ODD_NAME.replace("\r", r"\x0d"))
    assert page.locator("main img").count() == 0 and page.evaluate("window.hacked") is None
    for name, content in (("onerror", b"odd"), ("empty", b""), ("model.bin", MODEL)):
        with page.expect_download() as download:
            files.get_by_role("button", name=name).click()
        assert Path(download.value.path()).read_bytes() == content
    assert download.value.suggested_filename == "model.bin"
    check_looks(page, "job-files")


def test_a_viewer_gets_names_but_no_files(browser, cluster, client):
    viewer = Tokens(bytes.fromhex(cluster.token)).of_viewers().new.hex()
    with opened(browser, cluster.dashboard_urls[0], viewer) as page:
        visit(page, "actors")
        check_looks(page, "viewer-actors")
        page.get_by_role("row", name="weights").get_by_role("link", name=JOB).click()
        expect(page.get_by_role("region", name="Files")).to_contain_text("Not for viewers")
        ask = "async (path) => (await import('/static/api.js')).get(path).catch((error) => error.message)"
        for path in ("api/job_files", "api/job_files/read"):
            assert "viewer" in page.evaluate(ask, f"{path}?limit=5&job={quote(JOB, safe='')}")


def test_jobs_and_actors_appear_under_their_names(page, client):
    job = client.get_job_info(JOB)
    for route, name, title in (
        ("usage", JOB, f"Job {JOB}"),
        ("usage", "weights", "weights"),
        (f"nodes/{job.driver_node_id}", JOB, f"Job {JOB}"),
        ("logs", "weights", "weights"),
        ("actors/weights", JOB, f"Job {JOB}"),
    ):
        visit(page, route)
        link = page.get_by_role("link", name=name, exact=True).first
        expect(link).to_be_visible()
        assert job.job_id not in page.locator("main").inner_text()
        check_looks(page, f"names-{route.partition('/')[0]}")
        link.click()
        expect(page.locator("h1")).to_have_text(title)


def test_overview_names_a_cycle_of_await_and_the_program_is_stopped_on_its_page(cluster, page, tmp_path):
    visit(page, "overview")
    verdict = page.locator(".heading .badge")
    expect(verdict).to_have_text("Healthy")
    (tmp_path / "cycle.py").write_text(CYCLE)
    with subprocess.Popen([sys.executable, tmp_path / "cycle.py"], env={**os.environ, **cluster.environ}) as program:
        try:
            expect(verdict).to_have_text("Cycle of waits", timeout=60_000)
            expect(page.locator(".page > .notice")).to_contain_text("waits in await")
            check_looks(page, "cycle")
            assert "these waits form a cycle" in command(cluster, "status").partition("in use")[0]
            visit(page, "jobs")
            page.get_by_role("link", name="cycle.py").click()
            expect(page.get_by_role("region", name="Files")).to_contain_text("No files")
            page.get_by_role("button", name="Stop the job").click()
            page.get_by_role("dialog").get_by_role("button", name="Stop the job").click()
            expect(verdict).to_have_text("Stopped")
            assert program.wait(30) != 0
        finally:
            program.kill()
    visit(page, "overview")
    expect(verdict).to_have_text("Healthy")


def test_every_view_says_that_a_killed_driver_was_restarted(cluster, page, client):
    first = client.get_job_info(JOB)
    os.kill(int(first.driver_info.pid), signal.SIGKILL)
    has_trained(client, 2)
    visit(page, "overview")
    expect(page.locator(".heading .badge")).to_have_text("Job restarted")
    page.get_by_role("link", name="Job restarted").click()
    expect(page.locator(".incident h2")).to_contain_text(f"The driver of job {JOB}, pid")
    expect(page.locator(".incident .outcomes")).to_have_text("1 restarted")
    visit(page, "faults")
    expect(page.locator(".incident")).to_have_count(1)
    visit(page, "jobs")
    expect(page.get_by_role("row", name=JOB).locator(".badge")).to_have_text(["Running"])
    visit(page, f"jobs/{first.job_id}")
    expect(page.locator(".heading .badge")).to_have_text("Running")
    history = command(cluster, "history")
    assert "restarted: its driver died" in history and "for good" not in history


def test_a_node_takes_the_job_with_it(cluster, page, client):
    job = client.get_job_info(JOB)
    (node,) = (each for each in cluster.nodes if each.node_id == job.driver_node_id)
    cluster.remove_node(node, signal.SIGKILL)
    has_trained(client, job.restarts + 2)
    visit(page, "overview")
    expect(page.locator(".notice", has_text=node.node_id[:12])).to_contain_text("1 driver lost: 1 restarted")
    expect(page.locator(".heading .badge")).not_to_have_text("Healthy")
    assert "1 driver lost: 1 restarted" in command(cluster, "status")
    check_looks(page, "overview-after-faults")
    visit(page, "faults")
    expect(page.locator(".incident").first).to_contain_text(f"job {JOB}")
    check_looks(page, "faults-of-a-job")
    visit(page, ROUTE)
    expect(page.get_by_role("region", name="Files")).to_contain_text("out/model.bin")
    check_looks(page, "job-after-faults")
