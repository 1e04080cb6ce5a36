"""The modules that each process of a session imports until the first result. They are most of its start time.

A process with the recorder on its path is always executed, never forked, so these tests need no `cold_starts`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path

import pytest

import ftray
from ftray.cluster_utils import Cluster
from ftray.raylet.workers.fork_server import LATER

BUILT = ("_sysconfig", "_missing_stdlib_info")
"""Modules that a build of Python generates."""
TRIO = {"attr", "attrs", "idna", "outcome", "sniffio", "sortedcontainers", "trio"}
LIBRARIES = {
    "driver": {"cloudpickle", "msgspec", "typing_extensions", "xxhash"},
    "node": {"msgspec", "typing_extensions", "xxhash", *TRIO},
    "fork server": {"cloudpickle", "xxhash"},
    "worker": set(),
}
"""The libraries that each process may import, beyond those that it has inherited."""
MODULES_MAX = {"driver": 327, "node": 370, "fork server": 276}
"""How many of our modules each process may import. A hundred of them cost about 15 ms."""
UNUSED = {
    "ftray.autoscaler", "ftray.base.wire.node_queries", "ftray.base.wire.tls_folder", "ftray.base.wire.tls_socket",
    "ftray.chaos", "ftray.cli", "ftray.compat", "ftray.driver.local", "ftray.driver.packaging", "ftray.driver.projects",
    "ftray.features.checkpoints", "ftray.features.durable.actor", "ftray.gcs.raft", "ftray.operations.admin",
    "ftray.operations.client", "ftray.operations.dashboard", "ftray.operations.jobs", "ftray.sim", "ftray.util",
}  # fmt: skip
"""What a local session has no use for until its first result."""
UNUSED_BY = {
    "driver": {"ftray.gcs.server", "ftray.raylet.base", "ftray.raylet.session.folders", "ftray.worker.actor_host"},
    "node": {"ftray.api", "ftray.base.serialization", "ftray.driver", "ftray.features.durable", "ftray.worker"},
    "fork server": {"ftray.api", "ftray.driver", "ftray.gcs.server", "ftray.raylet.raylet"},
}

RECORDER = """
import os, sys
from importlib.machinery import PathFinder

class Recorder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if PathFinder.find_spec(name, path) is not None or name == "ftray":
            with open(os.environ["IMPORTS"], "ab") as file:
                file.write(f"{os.getpid()} {name}\\n".encode())

sys.meta_path.insert(0, Recorder)
"""
PROGRAM = """
import json, os, signal, sys, time
import ftray

session = ftray.init(num_cpus=1)

def facts():
    main = sys.modules["ftray.features.worker_entry"]
    return os.getpid(), os.getppid(), sys.modules["ftray.features.current_core"].get_core() in main._prepared.values()

worker, fork_server, prepared = ftray.get(ftray.remote(facts).remote(), timeout=50)
pids = {"driver": os.getpid(), "node": session["pid"], "fork server": fork_server, "worker": worker}
with open(os.environ["IMPORTS"]) as file:
    lines = [line.split() for line in file]
imports = {name: [module for pid, module in lines if int(pid) == pids[name]] for name in pids}

from ftray.raylet.workers.fork_server import LATER

def imports_of(pid):
    with open(os.environ["IMPORTS"]) as file:
        return [line.split()[1] for line in file if line.startswith(f"{pid} ") and line.endswith("\\n")]

@ftray.remote(durable=True)
class Actor:
    def pids(self):
        ftray.get(ftray.put(ftray.get_runtime_context().get_node_id()))
        return os.getpid(), os.getppid()

actor = Actor.remote()
worker, fork_server = ftray.get(actor.pids.remote(), timeout=30)
deadline = time.monotonic() + 20
while LATER[-1] not in imports_of(fork_server):
    assert time.monotonic() < deadline, "the idle fork server did not finish its imports"
    time.sleep(0.02)
earlier = os.listdir("/proc")
while str(worker) in earlier:  # Idle workers may have been forked before those imports.
    os.kill(worker, signal.SIGKILL)
    worker, _ = ftray.get(actor.pids.remote(), timeout=30)
print(json.dumps({"imports": imports, "prepared": prepared, "restarted actor": imports_of(worker)}))
"""
CHAOS = """
import json, os, pathlib, subprocess, sys

imports = pathlib.Path(os.environ["IMPORTS"])
suite = imports.with_name("suite.toml")
suite.write_text('''
duration_s = 0.5
cluster = {heads = 1, nodes = 1}
workload = {name = "owners"}
fault = [{kind = "kill", target = "actor", at_s = [0.1]}]
''')
subprocess.run([sys.executable, "-m", "ftray.cli", "chaos", "run", suite], stdout=2, cwd=suite.parent, check=True)
lines = [line.split() for line in imports.read_text().splitlines()]
executed = {pid for pid, module in lines if module == "ftray"}
print(json.dumps([module for pid, module in lines if pid not in executed]))
"""


def recording_environ(folder: Path) -> dict[str, str]:
    """The variables with which new processes record their imports in a folder."""
    Path(folder, "sitecustomize.py").write_text(RECORDER)
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    return {"PYTHONPATH": path, "IMPORTS": str(folder / "imports")}


def run_recorded(program: str, folder: Path):
    environ = {**os.environ, **recording_environ(folder)}
    done = subprocess.run([sys.executable, "-P", "-c", program], env=environ, stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout)


@pytest.fixture(scope="module")
def start(tmp_path_factory: pytest.TempPathFactory) -> dict:
    found = run_recorded(PROGRAM, tmp_path_factory.mktemp("imports"))
    imports = found["imports"]  # On a busy machine, the fork server goes idle before the first result.
    imports["fork server"] = list(takewhile(lambda name: name != LATER[0], imports["fork server"]))
    return found


@pytest.mark.parametrize("process", LIBRARIES)
def test_a_process_imports_only_its_listed_libraries(start: dict, process: str) -> None:
    packages = [name.partition(".")[0] for name in start["imports"][process]]
    others = {name for name in packages if name not in sys.stdlib_module_names and not name.startswith(BUILT)}
    assert others <= {"ftray", *LIBRARIES[process]}


@pytest.mark.parametrize("process", MODULES_MAX)
def test_a_process_imports_few_of_our_modules_and_no_unused_part(start: dict, process: str) -> None:
    ours = {name for name in start["imports"][process] if name.startswith("ftray.")}
    unused = UNUSED | UNUSED_BY[process]
    assert [name for name in unused if find_spec(name) is None] == [], "a listed module has moved"
    assert ours & unused == set()
    assert len(ours) <= MODULES_MAX[process]


def test_the_driver_has_all_its_modules_when_its_node_is_ready(start: dict) -> None:
    code = "import sys, ftray.driver.joining; print(*sys.modules)"
    last = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True).stdout.split()
    imports = [name for name in start["imports"]["driver"] if name.startswith("ftray")]
    assert set(imports[imports.index("ftray.driver.joining") :]) <= set(last)


def test_decorators_leave_the_core_to_be_imported_while_the_node_starts() -> None:
    code = """
import sys, ftray
ftray.remote(lambda: None), ftray.remote(durable=True)(type("Actor", (), {})), ftray.get, ftray.wait
print(*sys.modules)
"""
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert {"ftray.features.core", "ftray.owner.shell.owner"}.isdisjoint(done.stdout.split())


def test_a_worker_inherits_its_core_and_all_of_our_modules(start: dict) -> None:
    assert start["prepared"]
    assert [name for name in start["imports"]["worker"] if name.partition(".")[0] == "ftray"] == []


def test_a_restarted_durable_actor_inherits_all_of_our_modules_that_it_needs(start: dict) -> None:
    assert [name for name in start["restarted actor"] if name.startswith("ftray")] == []


def test_the_first_worker_of_a_joining_node_inherits_the_code_of_durable_actors(tmp_path: Path) -> None:
    @ftray.remote(durable=True, num_cpus=1)
    class Actor:
        def pid(self):
            ftray.get(ftray.put(ftray.get_runtime_context().get_node_id()))
            return os.getpid()

    with Cluster(heads=1) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in recording_environ(tmp_path).items():
                patch.setenv(name, value)
            node = cluster.add_node(num_cpus=1)
        cluster.connect()
        actor = Actor.remote()
        worker = ftray.get(actor.pid.remote(), timeout=30)
        lines = (tmp_path / "imports").read_text().splitlines()
    assert f"{node.pid} ftray" in lines, "the node records its imports"
    assert [line for line in lines if line.startswith(f"{worker} ftray")] == []


@pytest.mark.slow
def test_the_workers_of_a_chaos_run_import_their_workload_but_not_the_harness(tmp_path: Path) -> None:
    names = {name for name in run_recorded(CHAOS, tmp_path) if name.startswith("ftray.chaos")}
    assert names == {"ftray.chaos.workloads.owners"}
