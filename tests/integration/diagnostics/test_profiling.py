"""CPU, memory, stacks and profiles of real work on another node, asked for with only a head's address and the token."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from xml.etree import ElementTree

import httpx
import numpy as np
import psutil
import pytest
from click.testing import CliRunner
from support import refusals
from support.processes import is_running, run_driver, wait_for_file, wait_for_none, wait_until

import ftray
from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.messages import ToolQuery
from ftray.base.wire.queries import NamedQuery
from ftray.cli import main
from ftray.cluster_utils import Cluster
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.raylet.admin import spy
from ftray.raylet.admin.profiles import PROFILES_MAX
from ftray.util import state

ftray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

MIB = 1 << 20
THERE = {"resources": {"there": 0.01}}
NAME = '<b>&"\x1b[2J;x'
PY_SPY = spy.find_py_spy([os.path.dirname(sys.executable)])

pytestmark = [
    pytest.mark.heavy,
    pytest.mark.filterwarnings("ignore:the answer may be incomplete"),
    pytest.mark.cold_starts,
]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, object_store_bytes=256 * MIB, include_dashboard=True, fsync=False) as cluster:
        cluster.add_node(4, resources={"there": 1})
        cluster.connect(log_to_driver=False)
        yield cluster
        ftray.shutdown()


@pytest.fixture(scope="module")
def py_spy(cluster):
    """Skips a test where py-spy may not read another process, or does not know this Python."""
    code = "import os, subprocess, sys; exit(subprocess.call([*sys.argv[1:], str(os.getpid())]))"
    command = [sys.executable, "-c", code, PY_SPY, "dump", "--nonblocking", "--pid"]
    if not PY_SPY or subprocess.run(command, capture_output=True).returncode:
        pytest.skip("py-spy cannot read this Python's processes here")


@pytest.fixture
def cli(cluster, tmp_path):
    def run(*words, exit_code=0):
        where = ["--address", cluster.address, "--session-root", str(tmp_path)]
        done = CliRunner().invoke(main, [*words, *where], env={"FTRAY_TOKEN": cluster.token, "COLUMNS": None})
        assert done.exit_code == exit_code, done.output
        return json.loads(done.output) if "--json" in words else done.output

    return run


def burn(cpu_s):
    start_s = time.thread_time()
    while time.thread_time() < start_s + cpu_s:
        pass


def hold_the_gil(path):
    path.touch()
    re.match(r"(a|aa)+$", "a" * 80 + "b")


def run_child(path):
    code = f"import time\ndef kid(): x = b'x' * {100 * MIB}; print(1, file=open({str(path)!r}, 'w')); time.sleep(600)"
    subprocess.run([sys.executable, "-c", code + "\nkid()"])


def nap(path):
    path.touch()
    time.sleep(600)


@contextmanager
def running(function, path, **options):
    """The id of a task that has begun."""
    ref = ftray.remote(**(THERE | options))(function).remote(path)
    try:
        wait_for_file(path)
        wait_until(lambda: state.get_task(ref).state == "RUNNING")
        yield ref.hex()[:32]
    finally:
        ftray.cancel(ref, force=True)
        ftray.wait([ref])


def used_by(function):
    return state.summarize_tasks()["cluster"]["summary"][function.__name__]


def spies(node):
    found = []
    for each in psutil.Process(node.pid).children(recursive=True):
        with suppress(psutil.Error):
            if each.name() == "py-spy":
                found.append(each)
    return found


def test_ended_tasks_keep_their_cpu_time_and_peak(cluster, cli):
    def spike():
        return len(b"x" * (120 * MIB))

    def smaller_spike():
        return len(b"x" * (60 * MIB))

    def reads(array):
        return int(array.sum())

    def waits_for_child():
        subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.3: pass"])

    def sleeps():
        time.sleep(0.3)

    ftray.get(ftray.remote(**THERE)(lambda array: None).remote(np.ones(1)))
    calls = {spike: (), smaller_spike: (), reads: (np.ones(100 * MIB, "u1"),), waits_for_child: (), sleeps: ()}
    refs = {}
    for function, arguments in calls.items():
        ftray.get(refs.setdefault(function, ftray.remote(**THERE)(function).remote(*arguments)))
    ftray.get([ftray.remote(**THERE, max_calls=1)(burn).remote(0.1) for _ in range(2)])
    assert used_by(spike)["peak_memory_growth_bytes"] == pytest.approx(120 * MIB, rel=0.1)
    assert used_by(smaller_spike)["peak_memory_growth_bytes"] == pytest.approx(60 * MIB, rel=0.1)
    assert used_by(reads)["peak_memory_growth_bytes"] < 30 * MIB
    assert state.get_task(refs[waits_for_child]).cpu_time_s >= 0.3
    assert state.get_task(refs[sleeps]).cpu_time_s < 0.1
    wait_until(lambda: 0.2 <= (used_by(burn)["cpu_time_s"] or 0) < 0.5, what="the reports of exited workers")
    assert re.search(r"^burn .* 0\.\d\d s ", cli("summary", "tasks"), re.MULTILINE)


def test_short_tasks_are_sampled_by_their_share(cluster):
    def light():
        burn(0.0002)

    def heavy():
        burn(0.003)

    pair = [ftray.remote(resources={"there": 1})(function) for function in (light, heavy)]
    ftray.get([each.remote() for each in pair for _ in range(200)])
    light_s, heavy_s = (used_by(function)["cpu_time_s"] or 0 for function in (light, heavy))
    assert heavy_s >= 0.5 and light_s < heavy_s / 2


def test_actors_show_what_they_hold_and_burn(cluster, cli):
    @ftray.remote(**THERE)
    class Holder:
        def fill(self, stored):
            self.own, self.stored, _ = b"x" * (100 * MIB), stored, stored.sum()

    @ftray.remote(**THERE)
    class Burner:
        async def burn(self, cpu_s):
            burn(cpu_s)

    holder = Holder.options(name="holder").remote()
    burner = Burner.options(name="burner").remote()
    ftray.get([holder.fill.remote(np.ones(100 * MIB, "u1")), burner.burn.remote(0.2)])
    assert state.summarize_tasks()["cluster"]["actor_usage"]["Burner"]["cpu_time_s"] >= 0.2
    burner.burn.remote(600)
    wait_until(lambda: cli("usage", "--sort", "cpu", "-n", "1", "--json")["processes"][0]["name"] == "Burner", 20)
    rows = {row.name: row for row in state.list_actors(detail=True)}
    assert 100 * MIB < rows["holder"].private_memory_bytes < 170 * MIB
    assert rows["holder"].cpu_percent < rows["burner"].cpu_percent <= 120
    assert "Holder" in cli("usage", "-n", "3")
    assert cli("get", "actor", "holder", "--json")["row"]["private_memory_bytes"] > 100 * MIB
    assert all(row.private_memory_bytes for row in state.list_workers(filters=[("pid", "=", os.getpid())], detail=True))
    ftray.kill(burner)


def test_a_subprocess_counts_for_its_task_also_after_a_kill(cluster, tmp_path):
    with running(run_child, tmp_path / "begun") as task_id:
        row = state.get_task(task_id)
        assert row.private_memory_bytes > 100 * MIB and row.peak_memory_growth_bytes > 70 * MIB
    wait_until(lambda: (used_by(run_child)["peak_memory_growth_bytes"] or 0) > 70 * MIB)


def test_a_task_that_holds_the_gil_is_profiled_and_its_names_stay_text(py_spy, cli, tmp_path):
    def odd(path):
        hold_the_gil(path)

    odd.__code__ = odd.__code__.replace(co_name=NAME, co_qualname=NAME, co_filename=f"/{NAME}\n.py")
    with running(odd, tmp_path / "begun") as task_id:
        text = wait_until(lambda: "dumped by py-spy" in (text := cli("stack", task_id)) and text)
        assert "in hold_the_gil" in text and "\x1b" not in text and "executor.py" not in text
        answer = cli("profile", task_id, "-d", "1", "-o", str(tmp_path / "flame.svg"), "--json")
    assert [box["function"] for box in answer["boxes"]] == ["worker", NAME, "hold_the_gil", re.match.__name__]
    texts = [each.text for each in ElementTree.parse(tmp_path / "flame.svg").findall(".//{*}text")]
    assert NAME.replace("\x1b", "\\x1b") in texts
    assert "the task is not running" in cli("profile", task_id, exit_code=1)


def test_a_submitted_job_shows_its_own_frames_on_all_nodes(py_spy, cluster, cli, tmp_path):
    (tmp_path / "job.py").write_text(
        "import ftray, pathlib, sys, time\n"
        "def far(path): pathlib.Path(path).touch(); time.sleep(600)\n"
        "def before_init():\n"
        "    pathlib.Path(sys.argv[1] + '/loading').touch()\n"
        "    while not pathlib.Path(sys.argv[1] + '/go').exists(): time.sleep(0.05)\n"
        "def near(): ftray.get(ftray.remote(resources={'there': 0.01})(far).remote(sys.argv[1] + '/begun'))\n"
        "before_init(); ftray.init(); near()\n"
    )
    client = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {cluster.token}"})
    client.submit_job(entrypoint=f"{sys.executable} {tmp_path}/job.py {tmp_path}", submission_id="report")
    try:
        wait_for_file(tmp_path / "loading")
        assert "in before_init" in cli("stack", "report")
        (tmp_path / "go").touch()
        wait_for_file(tmp_path / "begun")
        for text in (cli("stack", "report"), cli("stack")):
            assert text.count(" near\n") == text.count(":2 far\n") == 1
            assert "upervisor" not in text and "guard.py" not in text
        assert "supervisor.py" in cli("stack", "report", "--all")
        boxes = cli("profile", "report", "-d", "1", "--json")["boxes"]
        assert {box["function"] for box in boxes if not box["depth"]} == {"driver", "worker"}
        assert {"near", "far"} <= {box["function"] for box in boxes}
        assert {row["name"] for row in cli("usage", "--job", "report", "--json")["processes"]} >= {"far"}
    finally:
        client.stop_job("report")


def test_only_the_clusters_processes_are_profiled_and_bad_queries_are_refused(cluster, cli):
    assert "no driver or worker" in cli("profile", str(cluster.nodes[0].pid), exit_code=1)
    assert "no job or actor or worker or task matches" in cli("stack", "nothing", exit_code=1)
    cli("profile", "x", "--duration", "61", exit_code=2)
    good = {"ids": [str(cluster.nodes[0].pid)], "duration_s": 1, "rate_hz": 10, "idle": True}
    bad = [("profile", good | wrong) for wrong in ({"duration_s": 61}, {"rate_hz": 0}, {"ids": ["a"] * 129})]
    bad += [("process_usage", wrong) for wrong in ({"limit": -1}, {"job_ids": ["zz"]}, {"task_ids": ["zz"]})]
    with ClusterConnection(locate(cluster.nodes[0].session_dir)) as connection:
        endpoint = connection.address.session["raylet_endpoint"]
        nothing, *refused = connection.ask([(endpoint, NamedQuery(*each)) for each in [("profile", good), *bad]], 10)
    assert nothing.answer()["processes"] == []
    assert all(reply.error and "internal" not in reply.error for reply in refused)


class Silent:
    def on_message(self, link, message, payload):
        pass

    def on_closed(self, link, reason):
        pass


@contextmanager
def profiling(cluster, node, task_id, count=1, relayed=False):
    """Long profiles, whose client goes away at the end of the block."""
    arguments = {"ids": [state.get_task(task_id).worker_id], "duration_s": 60, "rate_hz": 1, "idle": True}
    endpoint = state.get_node(node.node_id).endpoint
    query = ToolQuery(1, "profile", arguments)
    with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:
        if relayed:
            limits = {"timeout_s": 80, "connect_timeout_s": 10}
            query = ToolQuery(1, "relay", {"endpoint": endpoint, "what": "profile", "arguments": arguments, **limits})
        with connection.locked() as gcs:
            link = gcs.reactor.connect(connection.address.heads[0] if relayed else endpoint, ROLE_TOOL, Silent())
            for _ in range(count):
                link.send(query)
        connection.wait(lambda: len(spies(node)) == count, 20)
        found = spies(node)
        assert len(found) == count
        yield found


def test_a_profile_ends_with_its_client_and_only_a_few_run_at_once(py_spy, cluster, cli, tmp_path):
    node = cluster.nodes[0]
    with running(nap, tmp_path / "begun") as task_id:
        with profiling(cluster, node, task_id, PROFILES_MAX):
            assert "already taking 4 profiles" in cli("profile", task_id, exit_code=1)
        wait_for_none(lambda: spies(node))
        with profiling(cluster, node, task_id, relayed=True):
            pass
        wait_for_none(lambda: spies(node))
        url = httpx.URL(cluster.dashboard_urls[0])
        with socket.create_connection((url.host, url.port)) as browser:
            head = f"POST /api/profile/task/{task_id}?duration_s=60 HTTP/1.1\r\nHost: localhost\r\n"
            browser.sendall(f"{head}Authorization: Bearer {cluster.token}\r\n\r\n".encode())
            wait_until(lambda: spies(node), 20)
        wait_for_none(lambda: spies(node))
        assert psutil.Process(state.get_task(task_id).worker_pid).status() != psutil.STATUS_STOPPED


def test_the_routes_check_their_input_and_origin(cluster):
    headers = {"authorization": f"Bearer {cluster.token}"}
    with httpx.Client(base_url=cluster.dashboard_urls[0], headers=headers, trust_env=False, timeout=30) as api:
        assert api.post("/api/profile/job/x", headers={"sec-fetch-site": "cross-site"}).status_code == 403
        for path, status in {"profile/job/x": 404, "profile/pid/1": 404, "profile/job/x?duration_s=0": 400}.items():
            assert api.post(f"/api/{path}").status_code == status
        for query in ("sort=x", "kind=x", "job_id=zz", "limit=1001"):
            assert api.get(f"/api/usage?{query}").status_code == 400


def test_a_profile_ends_with_its_node(py_spy, cluster, tmp_path):
    node = cluster.add_node(1, resources={"doomed": 1})
    with running(nap, tmp_path / "begun", resources={"doomed": 1}) as task_id:
        with profiling(cluster, node, task_id) as (found,):
            os.kill(node.pid, signal.SIGKILL)
            wait_until(lambda: not is_running(found.pid))
        cluster.remove_node(node, signal.SIGKILL)


def test_a_refusal_to_read_a_process_is_explained(py_spy):
    """Without CAP_SYS_PTRACE, nobody may read a process that is not dumpable."""
    if os.getuid() == 0 and not shutil.which("setpriv"):
        pytest.skip("rights are taken away with the command setpriv (Debian's util-linux)")
    code = "import ctypes, sys; ctypes.CDLL(None).prctl(4, 0, 0, 0, 0); print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as target:
        target.stdout.readline()
        request = {"targets": [{"pid": target.pid}], "timeout_s": 20, "duration_s": 0, "scope": "1"}
        command = [sys.executable, spy.__file__, json.dumps(request | {"folders": [os.path.dirname(PY_SPY)]})]
        weaker = ["setpriv", "--bounding-set=-sys_ptrace", "--inh-caps=-sys_ptrace"] if os.getuid() == 0 else []
        (result,) = json.loads(subprocess.run([*weaker, *command], stdin=target.stdout, capture_output=True).stdout)
    assert "ptrace_scope is 1" in result["error"] and "SYS_PTRACE" in result["error"]


def test_where_py_spy_fails_a_signal_takes_the_stack(py_spy):
    if why_not := refusals.why_not():
        pytest.skip(why_not)
    code = """
    import re, subprocess
    from support.processes import wait_until

    def stuck():
        re.match(r"(a|aa)+$", "a" * 80 + "b")

    def cli(*words):
        command = [sys.executable, "-m", "ftray.cli", *words, "--address", session.session_dir]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout

    with ftray.init(num_cpus=1) as session:
        ref = ftray.remote(stuck).remote()
        text = wait_until(lambda: "in stuck" in (text := cli("stack")) and text, 30)
        assert "dumped by signal" in text and "  py-spy " in text, text
        assert "could be read: py-spy" in cli("profile", ref.hex()[:32], "--duration", "1")
        ftray.cancel(ref, force=True)
    """
    with run_driver(code, 50, {}, refusals.command("EIO:process_vm_readv")) as driver:
        driver.check_clean()
