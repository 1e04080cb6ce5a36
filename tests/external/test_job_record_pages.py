"""A job's record in headless Chromium, on three heads with TLS: its progress, its first cause, and what faults leave.

The tests share a cluster, and the last one restarts it.
"""

from __future__ import annotations

import re
import signal

import pytest
from playwright.sync_api import expect
from support.browser import CHROMIUM, LOOKS, chromium, inspect, opened, visit
from support.certificates import made
from support.processes import wait_until
from support.submitted_jobs import cli, finished

from ftray.cluster_utils import Cluster
from ftray.job_submission import JobSubmissionClient

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed"),
    pytest.mark.timeout(240),
    pytest.mark.needs("chromium"),
]

PROGRAM = """
import pathlib, sys, time
import ftray

OPEN = pathlib.Path(sys.argv[2])

@ftray.remote
def check(text):
    return int(text)

@ftray.remote
def parse(number):
    if number == 7:
        print("reading shard 7", flush=True)
        raise ValueError("shard 7 is empty")

@ftray.remote
def featurize(number, gate=None):
    time.sleep(0.04)
    while number >= 60 and not OPEN.exists():
        time.sleep(0.05)

ftray.init()
print("started", flush=True)
if sys.argv[1] == "fail":
    print("filler\\n" * 100_000)
    ftray.wait([check.remote("caught")])
    parsed = [parse.remote(number) for number in range(1200)]
    ftray.wait(parsed, num_returns=len(parsed))
    waiting = [featurize.remote(100) for _ in range(259)]
    ftray.get(featurize.remote(0, parsed[7]))
if sys.argv[1] == "stop":
    ftray.get(check.remote("1"))
ftray.get([featurize.remote(number) for number in range(300 if sys.argv[1] == "stop" else 70)])
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tls_dir = made(tmp_path_factory.mktemp("tls") / "files")
    with Cluster(heads=3, nodes=0, head_num_cpus=0, include_dashboard=True, fsync=False, tls_dir=tls_dir) as cluster:
        cluster.add_node(1)
        yield cluster


@pytest.fixture(scope="module")
def browser(cluster):
    with chromium() as launched:
        yield launched


def client_of(cluster):
    headers = {"Authorization": f"Bearer {cluster.token}"}
    return JobSubmissionClient(",".join(cluster.dashboard_urls), headers=headers, verify=f"{cluster.tls_dir}/ca.crt")


def submit(cluster, folder, name, how, **options):
    (folder / "etl.py").write_text(PROGRAM)
    client = client_of(cluster)
    client.submit_job(entrypoint=f"python {folder}/etl.py {how} {folder}/open", submission_id=name, **options)
    return client


def card(page, title):
    return page.get_by_role("region", name=title, exact=True)


def looks(page, name):
    """Checks that the page is legible, wide and at a phone's width."""
    for look in ("phone", "light"):
        page.set_viewport_size(LOOKS[look]["viewport"])
        assert not inspect(page, f"{look}-record-{name}")


def test_the_error_leads_to_its_task_and_a_search_covers_the_rows_that_are_not_loaded(browser, cluster, tmp_path):
    client = submit(cluster, tmp_path, "failing", "fail")
    assert finished(client, "failing")[0].status == "FAILED"
    assert "The error came from parse" in cli(cluster, "status", "failing").stdout
    with opened(browser, cluster.dashboard_urls[0], cluster.token) as page:
        visit(page, "jobs/failing")
        expect(card(page, "Progress")).to_contain_text("1 failed 259 cancelled")
        expect(card(page, "Error")).to_contain_text("The error came from the task parse: ValueError: shard 7")
        expect(card(page, "Output")).to_contain_text("This is the end of the log")
        page.get_by_label("Filter lines").fill("STARTED")
        expect(page.get_by_role("log")).to_have_text("started")
        looks(page, "failed")
        card(page, "Error").get_by_role("link", name="Output").click()
        expect(page.locator("main")).to_contain_text("reading shard 7")
        page.go_back()
        card(page, "Error").get_by_role("link", name="parse").click()
        expect(card(page, "Error")).to_contain_text("shard 7 is empty")
        page.go_back()
        page.get_by_role("link", name="All failed tasks").click()
        expect(card(page, "Tasks").locator("tbody tr")).to_have_count(3)

        visit(page, "tasks?job_id=failing")
        expect(card(page, "Tasks")).to_contain_text("Sorting covers the first 1,000")
        page.get_by_label("Filter tasks").fill("CAUGHT")
        expect(card(page, "Tasks").locator("tbody tr")).to_have_text([re.compile("invalid literal")])
        page.get_by_label("Filter tasks").fill("nowhere")
        expect(card(page, "Tasks")).to_contain_text("No row matches the filter")
        page.get_by_label("Filter tasks").fill("")
        expect(card(page, "Tasks")).to_contain_text("Sorting covers the first 1,000")
        looks(page, "tasks")


def test_a_job_has_a_rate_and_an_end_and_once_stopped_no_full_bar(browser, cluster, tmp_path):
    client = submit(cluster, tmp_path, "stopped", "stop")
    with opened(browser, cluster.dashboard_urls[0], cluster.token) as page:
        visit(page, "jobs/stopped")
        expect(card(page, "Progress")).to_contain_text(re.compile(r"60 of 300[\d.]+(/s| s each)in \d"), timeout=60_000)
        assert re.search(r"featurize 60/300 \(.* left\)", cli(cluster, "status", "stopped").stdout)
        looks(page, "running")
        client.stop_job("stopped")
        expect(card(page, "Progress")).to_contain_text("60 finished 240 cancelled")
        widths = card(page, "Progress").locator(".bar .good").evaluate_all("all => all.map((x) => x.style.width)")
        assert sorted(widths) == ["20%", "85%"]  # All tasks of `check` have finished.


def test_the_record_outlives_the_driver_s_node_the_leader_and_all_heads(browser, cluster, tmp_path):
    (doomed,) = cluster.worker_nodes
    client = submit(cluster, tmp_path, "restarted", "finish", max_restarts=1)
    with opened(browser, cluster.dashboard_urls[0], cluster.token) as page:
        visit(page, "jobs/restarted")
        expect(card(page, "Progress")).to_contain_text("60 of 70", timeout=60_000)
    wait_until(lambda: (client.get_job_info("restarted").cost or {}).get("useful_s", 0) >= 2.4, 30)
    spare = cluster.add_node(1)
    cluster.remove_node(doomed, signal.SIGKILL)
    (tmp_path / "open").touch()
    assert finished(client, "restarted")[0].restarts == 1

    def check(url):
        with opened(browser, url, cluster.token) as page:
            visit(page, "jobs/restarted")
            expect(card(page, "Progress")).to_contain_text("70 of 70")
            expect(card(page, "Progress")).to_contain_text(
                f"lost 1 node from which it submitted tasks ({doomed.node_id[:12]})"
            )
            expect(card(page, "Earlier starts")).to_contain_text("60 finished 10 cancelled")
            expect(card(page, "Details")).to_contain_text(re.compile(r"Repeated work[\d.]+ s"))
            expect(card(page, "Output")).to_contain_text(re.compile("started.*restart 1.*started", re.DOTALL))
            looks(page, "restarted")
            card(page, "Details").get_by_role("link", name="Task stream").click()
            expect(page.locator("canvas")).to_have_count(2)
            labels = page.locator("canvas").evaluate_all("all => all.map((each) => each.ariaLabel)")
            assert sorted(re.findall(r"Running: (\d+) times", " ".join(labels))) == ["60", "70"]
            assert re.findall(r"Repeated: (\d+) times", " ".join(labels)) == ["60"]
            expect(page.locator("main")).to_contain_text("in neither the cost nor the task stream")
            looks(page, "stream")

    leader = cluster.leader()
    cluster.kill_head(leader)
    check(cluster.dashboard_urls[0])
    cluster.remove_node(spare, signal.SIGKILL)
    for index in {0, 1, 2} - {leader}:
        cluster.kill_head(index)
    cluster.restart_heads(range(3))
    check(cluster.dashboard_urls[leader])
