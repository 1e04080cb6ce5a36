"""The dashboard's routes for state, history, logs and pages, on a real cluster."""

from __future__ import annotations

import os
import re
import signal
import time
from importlib import import_module
from pathlib import Path

import httpx
import pytest
from starlette.routing import WebSocketRoute
from support.processes import wait_until

import ftray
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.operations.dashboard.routes import ROUTE_MODULES

SESSION = {"num_cpus": 2, "include_dashboard": True, "dashboard_port": 0}
PUBLIC = {
    "/healthz", "/readyz", "/api/gcs_healthz", "/api/local_raylet_healthz", "/login", "/api/login",
    "/static/login.js", "/static/theme.js", "/static/style.css", "/static/icon.svg",
}  # fmt: skip


@pytest.fixture(scope="module")
def api(session):
    headers = {"authorization": f"Bearer {Path(session.session_dir, 'token').read_text().strip()}"}
    url = f"http://{session.dashboard_url}"
    with httpx.Client(base_url=url, headers=headers, trust_env=False, verify=False, timeout=30) as client:
        yield client


@ftray.remote(max_restarts=1, max_task_retries=1)
class Speaker:
    def say(self, text):
        print(text, flush=True)
        return os.getpid()


def rows(api, kind, **fields):
    filters = {"filter_keys": [*fields], "filter_predicates": ["="] * len(fields), "filter_values": [*fields.values()]}
    return api.get(f"/api/v0/{kind}", params=filters).json()["data"]["result"]["result"]


def test_only_the_health_checks_and_the_login_are_open(session, api):
    with ClusterConnection(locate(session.session_dir)) as connection:
        routes = [
            r
            for name in ROUTE_MODULES
            for r in import_module(f"ftray.operations.dashboard.routes.{name}").routes(connection)
        ]
    with httpx.Client(base_url=api.base_url, trust_env=False, verify=False, timeout=30) as stranger:
        opened = {
            route.path
            for route in routes
            for method in (["GET"] if isinstance(route, WebSocketRoute) else route.methods)
            if stranger.request(method, re.sub(r"{.*?}", "x", route.path)).status_code != 401
        }
        assert opened == PUBLIC - {"/api/login"}  # which refuses an empty token
        assert stranger.get("/", headers={"accept": "text/html"}).headers["location"] == "login"


def test_the_pages_files_are_served_and_name_nothing_elsewhere(api):
    folder = Path(ftray.__file__).parent / "operations" / "dashboard" / "static"
    for path in [*folder.rglob("*.js"), folder / "style.css", folder / "index.html"]:
        text = api.get("/" if path.suffix == ".html" else f"/static/{path.relative_to(folder)}").text
        assert text == path.read_text()
        assert not re.search(r"innerHTML|insertAdjacentHTML|https?://(?!www.w3.org/2000/svg)", text)
    assert api.get("/static/%2e%2e/guard.py").status_code == 404


def test_a_task_is_listed_and_cancelled(api):
    task = ftray.remote(lambda: time.sleep(600)).options(name="nap").remote()
    (row,) = wait_until(lambda: rows(api, "tasks", name="nap", state="RUNNING"))
    assert api.get(f"/api/v0/tasks/{row['task_id']}").json()["row"]["name"] == "nap"
    assert api.get("/api/summary/tasks").json()["total_tasks"] >= 1
    assert api.post(f"/api/v0/tasks/{row['task_id']}/cancel?force=true").json()["cancelled"]
    assert ftray.wait([task], timeout=30)[0]


def test_an_actors_log_is_followed_its_crash_is_an_incident_and_it_is_killed(session, api):
    speaker = Speaker.remote()
    pid = ftray.get(speaker.say.remote("first"))
    log = {"node_id": session.node_id, "file": f"worker-{pid}.out"}
    wait_until(lambda: "first" in api.get("/api/logs/read", params=log).text)
    log["cursor"] = api.get("/api/logs/read", params=log).headers["x-ftray-cursor"]
    ftray.get(speaker.say.remote("<b>second"))
    wait_until(lambda: api.get("/api/logs/read", params=log).text == "<b>second\n")
    assert api.get("/api/logs/read", params=log).headers["content-type"].startswith("text/plain")
    assert log["file"] in [each["file"] for each in api.get("/api/logs").json()["files"]]

    os.kill(pid, signal.SIGKILL)

    def restarts():
        found = api.get("/api/incidents", params={"node_id": session.node_id, "window_s": 600}).json()["incidents"]
        return [each for each in found if any("actors_restarted" in loss["outcomes"] for loss in each["losses"])]

    (incident,) = wait_until(restarts)
    assert api.get(f"/api/incidents/{incident['id']}").json()["row"]["fault"] == incident["fault"]
    assert api.get("/api/incidents?job_id=ffffffff").json()["incidents"] == []
    assert len(api.get("/api/history?limit=1").json()["events"]) == 1

    (actor,) = rows(api, "actors", class_name="Speaker")
    assert api.post(f"/api/v0/actors/{actor['actor_id']}/kill").json()["state"] == "DEAD"


def test_status_heads_and_utilization(session, api):
    assert api.get("/api/cluster").json()["cluster"]["resources"]["total"]["CPU"] == 2
    assert [head["role"] for head in api.get("/api/heads").json()["heads"]] == ["leader"]
    assert api.get("/api/autoscaler").json() == {"autoscaler": None}
    for parameters in ({}, {"node_id": session.node_id}):
        assert api.get("/api/utilization", params=parameters).json()["samples"][-1]["resources_total"]["CPU"] == 2


@pytest.mark.parametrize(
    ("method", "path", "status", "text"),
    [
        ("GET", "/api/v0/cats", 404, "use one of tasks"),
        ("GET", "/api/v0/tasks?limit=-1", 400, "limit must be a whole number"),
        ("GET", "/api/v0/tasks?filter_keys=name", 400, "each filter needs"),
        ("GET", "/api/v0/tasks?filter_keys=colour&filter_predicates==&filter_values=red", 400, "colour"),
        ("GET", "/api/summary/nodes", 400, "cannot summarize"),
        ("POST", "/api/v0/tasks/nothing/cancel", 404, "none of the tasks"),
        ("POST", "/api/v0/actors/nothing/kill?restart=maybe", 400, "true or false"),
        ("GET", "/api/logs/read?file=raylet.log", 400, "node_id and file"),
        ("GET", "/api/logs/read?node_id=NODE&file=../token", 400, ""),
        ("GET", "/api/logs/read?node_id=NODE&file=raylet.log&cursor=%00", 400, ""),
        ("GET", "/api/logs/read?node_id=NODE&file=token", 404, "no log file"),
        ("GET", "/api/logs?node_id=nowhere", 404, "no node"),
        ("GET", "/api/logs/writer?pid=x", 400, "pid must be"),
        ("GET", "/api/task_stream?window_s=0", 400, "window_s must be"),
        ("GET", "/api/task_attempts/12", 400, "not the full id"),
    ],
)
def test_bad_requests_are_explained(session, api, method, path, status, text):
    reply = api.request(method, path.replace("NODE", session.node_id))
    assert reply.status_code == status and text in reply.json()["error"]
