"""Every page of the dashboard, in headless Chromium. With FTRAY_SCREENSHOTS=FOLDER each is saved there as an image."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from playwright.sync_api import expect
from support.browser import AUDIT, CHROMIUM, LOOKS, chromium, inspect, opened, visit
from support.dashboard_scene import MARKUP, Cache, featurize, play
from support.processes import freeze, wait_until

import ftray
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base.wire.tokens import Tokens
from ftray.cluster_utils import Cluster
from ftray.operations.admin.task_stream import read_attempts
from ftray.util.state import get_task

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed"),
    pytest.mark.timeout(240),
    pytest.mark.needs("chromium"),
]

PAGES = {
    "overview": ("CPUs reserved", None),
    "faults": ("12 reconstructed", "retried and finished"),
    "nodes": ("Leader", "Processes"),
    "autoscaler": ("has no autoscaler", None),
    "jobs": ("nightly-report", "step 1 loss"),
    "tasks": ("Waiting for a node", "the validation set is empty"),
    "stream": ("ParameterServer", None),
    "actors": ("ParameterServer", "2 of 2"),
    "objects": ("1.9 MiB", "Result of task"),
    "groups": ("large-model", "0.2 spot"),
    "logs": ("raylet.log", "saved <img"),
}
"""Text that each page and its detail page must show."""


@pytest.fixture(scope="module")
def scene():
    with Cluster(heads=3, nodes=1, include_dashboard=True, fsync=False) as cluster:
        played = play(cluster)
        with played.connection:
            yield played


@pytest.fixture(scope="module")
def browser(scene):
    with chromium() as launched:
        yield launched


@pytest.fixture
def page(browser, scene):
    with opened(browser, scene.url, scene.cluster.token) as page:
        yield page


@pytest.mark.parametrize("look", LOOKS)
def test_every_page_shows_the_cluster_and_is_legible(browser, scene, look):
    problems = []
    with opened(browser, scene.url, scene.cluster.token, look) as page:
        for name, texts in PAGES.items():
            for suffix, route, text in zip(("", "-detail"), (name, f"{name}/{scene.ids.get(name)}"), texts):
                if text is not None:
                    visit(page, route)
                    problems += inspect(page, f"{look}-{name}{suffix}")
                    problems += page.locator(".notices .bad").all_inner_texts()
                    if text not in page.locator("main").inner_text():
                        problems.append(f"{route} lacks {text!r}")
    assert not problems


@pytest.mark.parametrize("look", ["light", "phone"])
def test_the_tables_of_tasks_fit_and_commands_accept_their_ids(browser, scene, look):
    with opened(browser, scene.url, scene.cluster.token, look) as page:
        for route in (f"tasks/{scene.ids['retried']}", "tasks"):
            visit(page, route)
            assert page.locator(".scroll").last.evaluate("table => table.scrollWidth - table.clientWidth") == 0
        shown, whole = page.locator("a.id[href*=tasks]").first.evaluate("link => [link.textContent, link.title]")
        assert get_task(shown).task_id == whole


def test_the_login_takes_the_token_and_returns_to_the_page_that_was_asked_for(browser, scene):
    with browser.new_context(**LOOKS["light"]) as context:
        page = context.new_page()
        page.goto(f"{scene.url}/login#ticket=1.00")
        expect(page.get_by_role("alert")).to_contain_text("run `ftray dashboard` again")
        page.goto(f"{scene.url}/#/actors")
        page.get_by_label("Token").fill("wrong")
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("not the cluster's token")
        assert not inspect(page, "light-login")
        page.get_by_label("Token").fill(scene.cluster.token)
        page.keyboard.press("Enter")
        expect(page.locator("h1")).to_have_text("Actors")
        assert scene.cluster.token not in str(context.storage_state()) and page.evaluate("document.cookie") == ""
        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_label("Token")).to_be_visible()
        page.goto(scene.url)
        expect(page.get_by_label("Token")).to_be_visible()


def test_a_page_on_another_port_can_do_nothing(browser, scene):
    class Blank(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()

    with opened(browser, scene.url, scene.cluster.token) as own, HTTPServer(("127.0.0.1", 0), Blank) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = own.context.new_page()
        page.goto(f"http://127.0.0.1:{server.server_port}")
        outcomes = page.evaluate(
            """async (url) => {
              const settled = (promise) => promise.then(() => "allowed", () => "refused");
              const blindly = { method: "POST", mode: "no-cors", credentials: "include" };
              const socket = new WebSocket(url.replace("http", "ws") + "/api/jobs/train-model/logs/tail");
              const frame = document.body.appendChild(Object.assign(document.createElement("iframe"), { src: url }));
              return Promise.all([
                settled(fetch(`${url}/api/jobs/`, { credentials: "include" })),
                settled(fetch(`${url}/api/jobs/train-model/stop`, blindly)),
                settled(new Promise((open, fail) => Object.assign(socket, { onopen: open, onerror: fail }))),
                new Promise((done) => { frame.onload = () => done("loaded") }),
              ]);
            }""",
            scene.url,
        )
        assert outcomes[:3] == ["refused"] * 3 and not page.frames[1].url.startswith(scene.url)
        page.close()
        server.shutdown()
        visit(own, "jobs/train-model")
        expect(own.locator(".heading .badge")).to_have_text("Running")


def test_markup_and_terminal_codes_stay_text(page, scene):
    actor = ftray.remote(num_cpus=0)(Cache).options(name=MARKUP).remote()
    ftray.get([actor.pid.remote(), ftray.remote(num_cpus=0)(featurize).options(name=MARKUP).remote(0)])
    name = MARKUP.replace("\x1b", r"\x1b")
    line = MARKUP.partition("\x1b")[0]
    for route, text in (("actors", name), ("tasks?state=FINISHED", name), (f"logs/{scene.ids['logs']}", line)):
        visit(page, route)
        expect(page.locator("main")).to_contain_text(text)
        assert page.locator("main img, main b").count() == 0 and page.evaluate("window.hacked") is None


@pytest.mark.parametrize("look", ["dark", "phone"])
def test_a_lost_attempt_leads_to_the_log_and_the_charts_of_its_dead_node(browser, scene, look):
    with opened(browser, scene.url, scene.cluster.token, look) as page:
        visit(page, f"tasks/{scene.ids['retried']}")
        first, second = page.get_by_role("region", name="Attempts").locator("tbody tr").all()
        expect(first).to_contain_text(re.compile(f"^1Lost.*{scene.ids['dead'][:8]}.*its node"))
        expect(second).to_contain_text(re.compile("^2Finished"))
        problems = inspect(page, f"{look}-attempts")
        first.get_by_role("link", name="Output").click()
        expect(page.get_by_role("log")).to_contain_text("INFO stalled\nlink done")
        expect(page.locator(".log .green.bold").first).to_have_text("INFO")
        expect(page.locator("main")).to_contain_text("heads’ copy")
        expect(page.get_by_role("link", name="tasks in process")).to_be_visible()
        problems += inspect(page, f"{look}-dead-log")
        visit(page, f"nodes/{scene.ids['dead']}")
        expect(page.locator(".plot", has_text="CPUs reserved").locator(".scale-y")).to_have_text("210")
        assert not problems + inspect(page, f"{look}-dead-node")


def test_a_log_links_to_its_actor_and_an_escape_may_span_two_reads(page, scene):
    visit(page, f"logs/{scene.ids['logs']}")
    page.get_by_role("link", name="weights").click()
    expect(page.locator(".heading")).to_contain_text("weightsActor of the class ParameterServer")
    assert painted(page, "a\x1b[3", "8;5;1mb\x1b", "[2Kc\x1b(B\x1b\n") == ["a", "ab", "abc\n"]


def painted(page, *pieces):
    """What a log shows after each of its pieces."""
    return page.evaluate(
        """async (pieces) => {
          const paint = (await import("/static/ansi.js")).painter();
          let before = "";
          return pieces.map(paint).map(({ ended, open }) => (before += ended.text) + open.text);
        }""",
        pieces,
    )


def test_bars_redraw_their_own_lines_and_no_others(page):
    assert painted(page, "a\r", "\n\r1%", "\r2%\r", "3%\r\n") == ["a", "a\n1%", "a\n2%", "a\n3%\n"]
    nested = "\rout 0", "\n", "\rin 0\x1b[A", "\n\rin 1\x1b[A\rout 1", "\n\nend\n"
    assert painted(page, *nested)[2:] == ["out 0\nin 0", "out 1\nin 1", "out 1\nin 1\nend\n"]
    assert painted(page, "error\n\x1b[9A\rbar") == ["error\nbar"]
    assert painted(page, "x" * 20_000, "y\n") == ["x" * 20_000, "x" * 20_000 + "y\n"]


def test_the_stream_draws_lost_work_and_opens_its_task(page, scene):
    visit(page, f"stream?window=3600&node_id={scene.ids['dead']}")
    # The actor's lane has lost work too if a call was sent before its node was known to be dead.
    pid = read_attempts(scene.connection, scene.ids["retried"])["attempts"][0]["worker_pid"]
    label = page.get_by_role("link", name=f"pid {pid}", exact=True)
    lane = page.locator(".lane", has=label).get_by_role("img", name="Lost or failed")
    find_red = """(canvas) => {
      const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, 1);
      return Math.floor(data.findLastIndex((value, index) => index % 4 === 0 && value > 200) / 4);
    }"""
    position = {"x": wait_until(lambda: lane.evaluate(find_red) + 1) - 2, "y": 5}
    lane.hover(position=position)
    expect(page.locator(".pointed")).to_contain_text("featurize · Lost or failed")
    lane.click(position=position)
    expect(page.get_by_role("region", name="Attempts")).to_contain_text("Lost")
    assert page.url.endswith(scene.ids["retried"])


def test_the_stream_has_colours_and_hosts_and_zooms_and_selects_a_job(page):
    def period_s():
        start_s, end_s = map(float, re.findall(r"_s=([\d.]+)", page.url))
        return end_s - start_s

    visit(page, "stream?window=3600")
    keys = page.locator(".functions .key")
    colours = keys.evaluate_all("keys => keys.map((key) => getComputedStyle(key, '::before').backgroundColor)")
    assert len(set(colours)) == len(colours) > 2
    expect(page.locator(".lane-label").first).to_contain_text(socket.gethostname())

    lane = page.locator("canvas").first
    with page.expect_response(re.compile("start_s")):
        lane.drag_to(lane, source_position={"x": 1, "y": 5}, target_position={"x": 300, "y": 5})
    dragged_s = period_s()
    with page.expect_response(lambda reply: "start_s" in reply.url and period_s() != dragged_s):
        page.get_by_role("button", name="Zoom in").click()
    assert period_s() == pytest.approx(dragged_s / 2, abs=1e-5)
    assert not inspect(page, "stream-zoomed")
    page.get_by_role("button", name="Reset zoom").click()
    expect(page).not_to_have_url(re.compile("start_s"))

    visit(page, "stream?window=3600&job_id=ffffffff")
    expect(page.locator("main")).to_contain_text("No tasks in this period")
    page.get_by_role("combobox", name="Job").select_option(ftray.get_runtime_context().get_job_id())
    expect(page.locator(".functions")).to_contain_text("featurize")
    visit(page, "stream?start_s=nan&end_s=1")
    expect(page.locator(".notices")).to_contain_text("must both be Unix times")


def test_a_viewer_sees_every_page_and_no_button_that_acts(browser, scene):
    viewer = Tokens(bytes.fromhex(scene.cluster.token)).of_viewers().new.hex()
    with opened(browser, scene.url, viewer) as page:
        for route in (*PAGES, "usage", f"actors/{scene.ids['actors']}"):
            visit(page, route)
            expect(page.locator(".notices")).not_to_contain_text("token")
        expect(page.locator(".brand")).to_contain_text("Viewer")
        expect(page.locator("main")).to_contain_text("2 of 2")
        expect(page.get_by_role("button", name=re.compile("Kill|stacks"))).to_have_count(0)
        assert not inspect(page, "viewer")


def test_tables_filter_and_sort_and_refreshing_keeps_focus_and_scroll_position(page):
    visit(page, "tasks")
    tasks = page.get_by_role("region", name="Tasks")
    durations = tasks.locator("tbody td:nth-child(7)")
    tasks.get_by_role("button", name="Duration").click()
    tasks.get_by_role("button", name="Duration").click()
    expect(tasks.locator("th[aria-sort=descending]")).to_have_text("Duration")
    expect(tasks.locator("tbody tr").first).to_contain_text("Running")
    tasks.get_by_role("searchbox").press_sequentially("featurize")
    page.evaluate("scrollTo(0, 300)")
    expect(durations.first).not_to_have_text(durations.first.inner_text())
    expect(tasks.get_by_role("searchbox")).to_be_focused()
    assert page.evaluate("scrollY") == 300
    tasks.get_by_role("searchbox").fill("validation")
    expect(durations).to_have_count(1)
    page.reload()
    expect(durations).to_have_count(1)
    tasks.get_by_role("searchbox").fill("nothing like it")
    expect(tasks).to_contain_text("No row matches")
    tasks.get_by_role("searchbox").fill("")
    tasks.get_by_label("State").select_option("FAILED")
    expect(tasks.locator("tbody .badge:not(.bad)")).to_have_count(0)


@pytest.mark.parametrize("look", ["light", "phone"])
def test_back_returns_to_the_place_in_a_list(browser, scene, look):
    with opened(browser, scene.url, scene.cluster.token, look) as page:
        visit(page, "tasks?state=FINISHED")
        tasks = page.get_by_role("region", name="Tasks")
        tasks.get_by_role("button", name="Duration").click()
        tasks.get_by_role("button", name="Show more").click()
        link = tasks.locator("tbody tr").nth(70).get_by_role("link").first
        link.scroll_into_view_if_needed()
        top, address = page.evaluate("scrollY"), link.get_attribute("href")
        link.click()
        expect(page.get_by_role("region", name="Details")).to_be_visible()
        assert top > 1000 and page.evaluate("scrollY") == 0
        page.go_back()
        expect(tasks.locator(f"a[href='{address}']").first).to_be_focused()
        assert page.evaluate("scrollY") == top


def test_a_hidden_tab_asks_for_nothing(page):
    hide = "hidden => { Object.defineProperty(document, 'hidden', { value: hidden, configurable: true }); document.dispatchEvent(new Event('visibilitychange')) }"  # noqa: E501
    page.clock.install()
    page.evaluate(hide, True)
    visit(page, "groups")
    page.evaluate(
        "() => { const real = fetch; window.asked = 0; fetch = (url, how) => (asked += !url.includes('dashboards') || document.hidden, real(url, how)) }"  # noqa: E501
    )
    page.clock.run_for(60_000)
    assert page.evaluate("asked") == 0
    page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 600)  # Otherwise the next poll could be counted too.
    page.evaluate(hide, False)
    assert page.evaluate("asked") == 1


def test_logs_are_followed_until_the_reader_scrolls_up(page, scene):
    visit(page, f"logs/{scene.ids['logs']}")
    log = page.get_by_role("log")
    ftray.get(scene.speaker.say.remote("é line\n" * 200 + "the end"))
    expect(log).to_contain_text("the end")
    assert log.evaluate("log => log.scrollTop") > 0
    log.evaluate("log => { log.scrollTop = 0 }")
    expect(page.get_by_label("Follow")).not_to_be_checked()
    ftray.get(scene.speaker.say.remote("one more"))
    expect(log).to_contain_text("one more")
    assert log.evaluate("log => log.scrollTop") == 0 and log.inner_text().count("é line") == 200
    page.get_by_label("Filter lines").fill("ONE more")
    expect(log).to_have_text("one more")
    ftray.get(scene.speaker.say.remote("filler\n" * 3_000 + "at last"))
    page.get_by_label("Filter lines").fill("at last")
    expect(log).to_have_text("at last")
    page.reload()
    expect(log).to_contain_text("at last")
    expect(log).not_to_contain_text("one more")
    page.get_by_label("Filter lines").fill("one more")
    expect(log).to_have_text("one more")


def test_the_keyboard_alone_finds_and_kills_an_actor(page):
    def press_on(text):
        for _ in range(80):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.innerText").strip() == text:
                return page.keyboard.press("Enter")
        raise AssertionError(f"the Tab key does not reach {text!r}")

    actor = ftray.remote(num_cpus=0)(type("Victim", (Cache,), {})).remote()
    ftray.get(actor.pid.remote())
    press_on("Actors")
    expect(page.get_by_role("link", name="Victim")).to_be_visible()
    press_on("Victim")
    expect(page.locator("h1")).to_have_text("Victim")
    press_on("Kill the actor")
    expect(page.get_by_role("button", name="Go back")).to_be_focused()
    assert not inspect(page, "light-dialog")
    press_on("Kill the actor")
    expect(page.locator(".heading .badge")).to_have_text("Dead")


def test_a_task_is_cancelled_and_a_job_is_stopped(page):
    task = ftray.remote(num_cpus=0)(featurize).remote(3600)
    for route, button, state in (
        (f"tasks/{task.hex()[:32]}", "Cancel the task", "Failed"),
        ("jobs/train-model", "Stop the job", "Stopped"),
    ):
        visit(page, route)
        page.get_by_role("button", name=button).click()
        page.get_by_role("dialog").get_by_role("button", name=button).click()
        expect(page.locator(".heading .badge")).to_have_text(state)
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(task)


def test_a_page_whose_head_has_died_links_to_the_other_heads(browser, scene):
    urls = scene.cluster.dashboard_urls
    with opened(browser, urls[2], scene.cluster.token) as page:
        with page.expect_response("**/api/dashboards"):
            page.reload()
        visit(page, "nodes")
        scene.cluster.kill_head(2)
        links = page.locator(".notices li a[href^=http]")
        expect(links).to_have_count(2)
        assert {each.get_attribute("href") for each in links.all()} == {f"{url}/#/nodes" for url in urls[:2]}
        assert not inspect(page, "light-other-heads")
    scene.cluster.restart_head(2)


def test_empty_pages_silent_nodes_and_a_dead_head_are_explained(browser):
    config = {"heartbeat_timeout_ms": 600_000}
    with Cluster(heads=1, include_dashboard=True, fsync=False, config=config) as cluster:
        with opened(browser, cluster.dashboard_urls[0], cluster.token) as page:
            for name in PAGES:
                visit(page, name)
                assert not inspect(page, f"empty-{name}")
                assert name in ("nodes", "logs") or page.locator(".empty").count()
            for name in PAGES:
                visit(page, f"{name}/0123")
                assert not page.evaluate(AUDIT)
            visit(page, "nowhere")
            expect(page.locator("main")).to_contain_text("There is no such page")

            node = cluster.add_node()
            freeze(node.pid)
            visit(page, "tasks")
            expect(page.locator(".notices")).to_contain_text(re.compile(f"did not answer.*{node.node_id[:8]}"))
            cluster.remove_node(node, allow_graceful=False)
            cluster.kill_head(0)
            expect(page.locator(".notices")).to_contain_text("The dashboard does not answer")
            assert not inspect(page, "light-trouble")


def test_the_autoscalers_page_gives_its_reasons(browser):
    small = NodeType(name="small", resources={"CPU": 1}, max_nodes=1, object_store_bytes=64 << 20)
    broken = NodeType(name="broken", resources={"disk": 1}, min_nodes=1, max_nodes=1, object_store_bytes=1 << 59)
    spec = ClusterSpec(name="lab", node_types=(small, broken))
    with Cluster(heads=1, include_dashboard=True, fsync=False, autoscaling_config=spec) as cluster:
        program = (
            "import ftray.autoscaler.sdk as sdk, ftray; ftray.init(); sdk.request_resources(3, [{'<b>tape</b>': 1}])"
        )
        subprocess.run([sys.executable, "-c", program], env={**os.environ, **cluster.environ}, check=True)
        for look in LOOKS:
            with opened(browser, cluster.dashboard_urls[0], cluster.token, look) as page:
                visit(page, "autoscaler")
                for title, text in [
                    ("Demand", "1 CPU"), ("Demand", "<b>tape</b>"), ("Machines", "Idle"),
                    ("Decisions", "object_store_memory"),
                ]:  # fmt: skip
                    expect(page.locator(f"section[aria-label={title}]")).to_contain_text(text, timeout=60_000)
                assert not inspect(page, f"{look}-autoscaler")
