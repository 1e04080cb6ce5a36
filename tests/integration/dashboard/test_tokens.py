"""The viewer token on all routes, queries and records of a real cluster, and rotations by the command."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner
from starlette.routing import WebSocketRoute
from support.processes import wait_until
from support.submitted_jobs import client_of, connect, finished

import ftray
import ftray.util.state
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base.wire.node_queries import ListArchivedLogs, ListTasks, ReadArchivedLog, Relay
from ftray.base.wire.tokens import VIEWER_REFUSAL, Tokens
from ftray.base.wire.tool_client import ToolClient, ToolError
from ftray.base.wire.viewers import QUERIES
from ftray.cli import main
from ftray.cluster_utils import Cluster
from ftray.exceptions import AuthenticationError, FtrayError
from ftray.gcs.state.namespaces import AUTOSCALER, REGISTRY
from ftray.gcs.state.tables import Table
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.kinds import KINDS
from ftray.operations.admin.locating import locate
from ftray.operations.dashboard import viewers
from ftray.operations.dashboard.app import all_routes

pytestmark = pytest.mark.heavy

SECRET = "a-password-in-a-variable"
ENVIRONMENT = {"env_vars": {"DATABASE": SECRET}}
OF_THE_JOB = "a-key-that-only-a-job-has"
OF_A_TASK = "a-key-that-only-a-task-has"
IN_A_URL = "a-password-in-a-url"
SECRETS = re.compile("|".join((SECRET, OF_THE_JOB, OF_A_TASK, IN_A_URL)))
SCALING = ClusterSpec(
    name="tokens",
    node_types=(NodeType(name="extra", resources={"CPU": 1, "extra": 1}, max_nodes=1, object_store_bytes=80 << 20),),
)


@ftray.remote(num_cpus=0, runtime_env=ENVIRONMENT)
class Keeper:
    def echo(self, value):
        return value


@ftray.remote(num_cpus=0, max_retries=0, runtime_env={"env_vars": {"KEY": OF_A_TASK}})
def careless(crashes):
    print(os.environ["KEY"], file=sys.stderr, flush=True)
    if crashes:
        os._exit(1)
    raise ValueError(os.environ["KEY"])


@ftray.remote(num_cpus=0, runtime_env=ENVIRONMENT)
class Careless:
    def __init__(self):
        raise ValueError(os.environ["DATABASE"])


def leak(jobs):
    """Puts secrets into output, errors, metadata and a command line."""
    job_id = jobs.submit_job(
        entrypoint=f"env | grep KEY=; echo https://me:{IN_A_URL}@index; false",
        submission_id="careless",
        runtime_env={"env_vars": {"KEY": OF_THE_JOB}},
        metadata={"client_id": OF_THE_JOB},
    )
    assert OF_THE_JOB in finished(jobs, job_id)[1]
    for result in (careless.remote(False), careless.remote(True), Careless.remote().__ray_ready__.remote()):
        with pytest.raises(FtrayError, match=SECRETS):
            ftray.get(result)
    wait_until(lambda: OF_A_TASK in str(ftray.util.state.list_tasks(detail=True)), 30)


def command(cluster, token, *words):
    environ = {**cluster.environ, "FTRAY_TOKEN": token}
    result = CliRunner().invoke(main, [*words, "--json"], env=environ, catch_exceptions=False)
    return json.loads(result.stdout)


def http(cluster, token):
    headers = {"authorization": f"Bearer {token}"}
    return httpx.Client(base_url=cluster.dashboard_urls[0], headers=headers, trust_env=False, verify=False, timeout=30)


@pytest.fixture(scope="class")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=2, include_dashboard=True, autoscaling_config=SCALING) as cluster:
        cluster.connect()
        jobs = client_of(cluster)
        finished(jobs, jobs.submit_job(entrypoint="echo hello", submission_id="job", runtime_env=ENVIRONMENT))
        leak(jobs)
        keeper = Keeper.options(name="keeper").remote()
        kept = keeper.echo.remote(SECRET)
        ftray.get(kept)
        task = ftray.remote(num_cpus=2, runtime_env=ENVIRONMENT)(lambda value: time.sleep(600))
        running_and_pending = [task.remote(SECRET) for _ in range(2)]
        yield cluster
        del running_and_pending


@pytest.fixture
def viewer(cluster):
    return Tokens(bytes.fromhex(cluster.token)).of_viewers().new


class TestViewer:
    def test_every_route_is_refused_or_changes_nothing_and_shows_no_secret(self, cluster, viewer):
        with ClusterConnection(locate(cluster.head_node.session_dir)) as connection:
            routes = all_routes(connection)
        served = set()
        with http(cluster, viewer.hex()) as limited, http(cluster, cluster.token) as full:
            for route in routes:
                is_socket = isinstance(route, WebSocketRoute)
                for method in ["GET"] if is_socket else route.methods - {"HEAD"}:
                    for kind in (*KINDS, "actor") if "{kind}" in route.path else ("",):
                        name = "keeper" if kind.startswith("actor") else "job"
                        path = re.sub(r"{.*?}", name, route.path.replace("{kind}", kind))
                        reply = limited.request(method, path)
                        assert not SECRETS.search(reply.text), path
                        assert cluster.token not in reply.text, path
                        if reply.status_code != 403:
                            assert VIEWER_REFUSAL not in reply.text, path
                            assert reply.status_code == full.request(method, path).status_code, path
                            if not hasattr(route.endpoint, "access"):
                                served.add((method, route.path))
            for row in limited.get("/api/logs").json()["files"]:
                log = limited.get("/api/logs/read", params=row).raise_for_status().text
                assert not SECRETS.search(log), row
                assert cluster.token not in log
            for path in ("/api/jobs/job", "/api/v0/jobs", "/api/v0/runtime_envs"):
                assert SECRET in full.get(path).text
                assert "DATABASE" in limited.get(path).text
        assert served == {each for each in viewers.ROUTES if each[0] != "HEAD"}
        assert {path for method, path in served if method != "GET"} == {"/api/logout"}

    def test_output_is_masked_only_for_viewers(self, cluster, viewer):
        with http(cluster, viewer.hex()) as limited, http(cluster, cluster.token) as full:
            real, masked = (each.get("/api/jobs/careless/logs").json()["logs"] for each in (full, limited))
        assert f"KEY={OF_THE_JOB}" in real
        assert masked == SECRETS.sub(lambda match: "*" * len(match[0]), real).replace("me:", "***")

    def test_a_relayed_answer_is_masked(self, cluster, viewer):
        def relayed(token):
            with ToolClient(cluster.endpoints[0], token) as tool:
                return str(tool.ask(Relay.of(cluster.endpoints[0], ListTasks(limit=100), 30, 30)))

        assert OF_A_TASK in relayed(bytes.fromhex(cluster.token))
        assert "*" * len(OF_A_TASK) in relayed(viewer)
        assert not SECRETS.search(relayed(viewer))

    def test_a_browser_session_has_the_rights_of_its_link(self, cluster):
        ticket = command(cluster, "", "dashboard", "--viewer")["login_url"].partition("#ticket=")[2]
        with http(cluster, "none") as browser:
            del browser.headers["authorization"]
            browser.headers["x-ftray-key"] = browser.post("/api/login", json={"ticket": ticket}).json()["key"]
            assert browser.get("/api/jobs/job/logs").json() == {"logs": "hello\n"}
            assert browser.delete("/api/jobs/job").status_code == 403

    def test_every_query_is_refused_or_shows_no_secret(self, cluster, viewer):
        with ToolClient(cluster.endpoints[0], bytes.fromhex(cluster.token)) as full, pytest.raises(ToolError) as listed:
            full.query("which")
        with ToolClient(cluster.endpoints[0], viewer) as tool:
            for what in str(listed.value).partition("one of ")[2].split(", "):
                try:
                    answer = str(tool.query(what))
                except ToolError as error:
                    answer = str(error)
                assert (answer == VIEWER_REFUSAL) == (what not in QUERIES), what
                assert not SECRETS.search(answer), what
                assert cluster.token not in answer, what

    def test_every_record_is_refused_or_shows_no_secret(self, cluster, viewer):
        reads = [(table, b"") for table in Table] + [(Table.KV, name.encode() + b"\0") for name in REGISTRY]
        with ClusterConnection(ClusterAddress(tuple(cluster.endpoints), viewer)) as connection:
            for table, prefix in reads:
                try:
                    text = repr(connection.read_all(table, prefix=prefix))
                except FtrayError as error:
                    text = str(error)
                assert not SECRETS.search(text)
            assert b"options" not in connection.kv_get(AUTOSCALER, b"spec")
        with connect(cluster) as connection:
            assert SECRET in repr(connection.read_all(Table.KV))

    @pytest.mark.parametrize(
        "words", ["status", "list jobs", "get actors keeper", "summary tasks", "history", "memory", "usage", "job list"]
    )
    def test_commands_inspect(self, cluster, viewer, words):
        answer = command(cluster, viewer.hex(), *words.split())
        assert answer["ok"], answer
        assert not SECRETS.search(str(answer))
        assert VIEWER_REFUSAL not in str(answer)

    @pytest.mark.parametrize(
        "words", ["kill-actor keeper", "token show", "token rotate", "job delete job", "stack", "heads backup copy"]
    )
    def test_other_commands_say_why_they_are_refused(self, cluster, viewer, words, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)
        assert VIEWER_REFUSAL in command(cluster, viewer.hex(), *words.split())["error"]


def test_a_job_the_dashboard_the_autoscaler_and_a_restarted_head_follow_a_rotation(tmp_path, monkeypatch):
    def status(token):
        with http(cluster, token) as client:
            return client.get("/metrics").status_code

    first = "ab" * 32
    monkeypatch.setenv("FTRAY_TOKEN", first)
    monkeypatch.setattr("ftray.operations.admin.rotation.OVERLAP_S", 0)
    os.mkfifo(tmp_path / "go")
    program = "import ftray; ftray.init(); print(ftray.get(ftray.remote(resources={'extra': 1})(lambda: 42).remote()))"
    with monkeypatch.context() as patch:
        patch.setattr("secrets.token_hex", lambda size: first)
        cluster = Cluster(heads=1, nodes=0, head_num_cpus=1, include_dashboard=True, autoscaling_config=SCALING)
    with cluster:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", cluster.session_root)
        jobs = JobSubmissionClient(cluster.dashboard_urls[0])
        job_id = jobs.submit_job(entrypoint=f'cat {tmp_path}/go; {sys.executable} -c "{program}"')
        wait_until(lambda: jobs.get_job_status(job_id) == "RUNNING", 30)
        viewers_seen = [command(cluster, "", "token", "show", "--viewer")["token"]]
        assert status(viewers_seen[0]) == 200

        second = command(cluster, "", "token", "rotate", "--keep-old")["token"]
        assert (status(first), status(second)) == (200, 200)
        assert command(cluster, "", "token", "retire")["phase"] == "settled"
        viewers_seen.append(command(cluster, "", "token", "show", "--viewer")["token"])
        viewers_seen.append(command(cluster, "", "token", "rotate", "--viewer")["token"])
        assert [status(each) for each in (first, second, *viewers_seen)] == [401, 200, 401, 401, 200]
        for token in (first, viewers_seen[-1]):
            monkeypatch.setenv("FTRAY_TOKEN", token)
            with pytest.raises(AuthenticationError):
                ftray.init(address=cluster.address)

        (tmp_path / "go").write_text("")
        details, logs = finished(jobs, job_id)
        assert details.status == "SUCCEEDED", logs
        assert "42" in logs.split()

        cluster.kill_head(0)
        head = cluster.restart_head(0)  # It is given the first token.
        assert Path(head.session_dir, "token").read_text() == second
        assert [status(each) for each in (first, second, *viewers_seen)] == [401, 200, 401, 401, 200]


def test_a_node_updates_its_token_file_and_a_rotation_waits_while_it_cannot(tmp_path, monkeypatch):
    monkeypatch.setattr("ftray.operations.admin.rotation.OVERLAP_S", 0)
    file = tmp_path / "folder" / "token"
    file.parent.mkdir()
    with Cluster(heads=1, nodes=0) as cluster:
        start = ["start", "--address", cluster.endpoints[0], "--token-file", str(file), "--num-cpus", "0"]
        file.write_text("no token")
        assert "hexadecimal" in command(cluster, "", *start)["error"]
        file.write_text(f"{cluster.token}\r\n", "utf-16")  # as PowerShell writes it
        environ = os.environ | cluster.environ | {"FTRAY_TOKEN": "00"}
        words = [sys.executable, "-m", "ftray.cli", *start, "--block", "--json"]
        with subprocess.Popen(words, env=environ, stdout=subprocess.PIPE) as node:
            try:
                assert json.loads(node.stdout.readline())["ok"]
                file.parent.rename(tmp_path / "away")
                assert "cannot store the token" in command(cluster, "", "token", "rotate", "--wait", "0")["error"]
                (tmp_path / "away").rename(file.parent)
                assert command(cluster, "", "token", "rotate")["token"] == file.read_text() != cluster.token
            finally:
                node.terminate()


@pytest.mark.slow
def test_a_head_masks_its_copy_of_a_dead_nodes_log():
    with Cluster(heads=1, nodes=0, head_num_cpus=0) as cluster:
        node = cluster.add_node(num_cpus=1)
        cluster.connect()
        with pytest.raises(ValueError, match=OF_A_TASK):
            ftray.get(careless.options(num_cpus=1).remote(False))

        def copies(token):
            with ToolClient(cluster.endpoints[0], token) as tool:
                files = tool.ask(ListArchivedLogs([node.node_id]))
                return b"".join(tool.ask(ReadArchivedLog(node.node_id, each.name))[1].data for each in files).decode()

        token = bytes.fromhex(cluster.token)
        wait_until(lambda: OF_A_TASK in copies(token), 30)
        cluster.remove_node(node, allow_graceful=False)
        masked = copies(Tokens(token).of_viewers().new)
        assert "*" * len(OF_A_TASK) in masked
        assert OF_A_TASK not in masked
