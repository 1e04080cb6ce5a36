"""The API layer, `ftray job` and the inspecting commands work without what macOS and Windows lack."""

from __future__ import annotations

import os
import pty

import pytest
from support import certificates
from support.other_systems import COMMAND_LINE, run_as
from support.processes import environ_without_settings

from ftray.cluster_utils import Cluster

pytestmark = pytest.mark.heavy

IMPORTS = """
import importlib, pathlib
import ftray
from ftray import *
from ftray.cli import COMMANDS, main

root = pathlib.Path(ftray.__file__).parent
patterns = (
    "*.py", "base/*.py", "api/**/*.py", "driver/*.py", "driver/local/*.py", "operations/admin/*.py", "dag/*.py",
    "experimental/*.py", "util/*.py", "util/multiprocessing/*.py", "util/state/*.py", "compat/*.py",
    "base/serialization/memory.py",
)
for pattern in patterns:
    for path in root.glob(pattern):
        if path.stem not in ("__init__", "mypy", "joblib", "pool_memmaps"):
            importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
for name in COMMANDS:
    main([name, "--help"], standalone_mode=False)

for start in (init, lambda: put(1), lambda: init("127.0.0.1:1"), lambda: init(local_mode=True)):
    try:
        start()
    except ftray.exceptions.FtrayError as error:
        assert "needs Linux" in str(error) and "ftray://" in str(error), error
    assert not is_initialized()
"""
COMMANDS = """
import os, sys
from click.testing import CliRunner
from ftray.cli import main

def ftray(line, code=0):
    result = CliRunner().invoke(main, line, catch_exceptions=False)
    assert result.exit_code == code, (line, result.output)
    return result.output

url, job = sys.argv[1:]
assert "result 42" in ftray(f"job submit --address {url} --submission-id {job} --working-dir . -- python main.py")
for address in (url, os.environ.pop("FTRAY_ADDRESS")):
    os.environ["FTRAY_ADDRESS"] = address
    assert job in ftray("job list --json")
    assert "SUCCEEDED" in ftray(f"job status {job}")
    assert "result 42" in ftray(f"job logs {job}")
    assert "CPU" in ftray("status")
assert "answer" in ftray("list tasks")
assert "ALIVE" in ftray("list nodes --json")
for line in (
    "list actors", "list workers", "list objects", f"get jobs {job}", "summary tasks", "history", "memory", "usage",
    "stack", "logs", "dashboard", "heads list", "heads backup backup", "timeline -o timeline.json", f"job stop {job}",
    "certs create new", "certs renew new", "certs show new",
):
    ftray(line)
assert "needs Linux" in ftray("start --head", code=1)
assert '"ok": false' in ftray("stop --json", code=1)
del os.environ["FTRAY_ADDRESS"]
assert "--address" in ftray("status", code=3)
"""
JOB = """
import ftray

@ftray.remote
def answer():
    return 42

print("result", ftray.get(answer.remote()))
"""
each_system = pytest.mark.parametrize(
    "system", ["windows", pytest.param("macos", marks=[pytest.mark.slow, pytest.mark.long])]
)
"""Windows lacks all that macOS lacks."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tls_dir = certificates.made(tmp_path_factory.mktemp("certificates") / "tls")
    with Cluster(heads=1, nodes=1, num_cpus=1, include_dashboard=True, tls_dir=tls_dir) as made:
        yield made


@pytest.fixture
def laptop(cluster):
    environ = environ_without_settings() | cluster.environ | {"COLUMNS": "200"}
    return environ | {"FTRAY_SESSION_ROOT": f"{cluster.session_root}/laptop"}


@each_system
def test_the_api_can_be_imported_and_a_local_session_says_what_to_do(system):
    run_as(system, IMPORTS, env=environ_without_settings())


@each_system
def test_jobs_and_the_inspecting_commands_work(system, cluster, laptop, tmp_path):
    (tmp_path / "main.py").write_text(JOB)
    done = run_as(system, COMMANDS, cluster.dashboard_urls[0], f"from-{system}", env=laptop, cwd=tmp_path)
    assert done.stderr == ""


def test_a_console_of_windows_can_answer_a_question(cluster, laptop):
    keyboard, terminal = pty.openpty()
    code = f"import os; os.dup2(0, 2); {COMMAND_LINE}"
    try:
        os.write(keyboard, b"n\n")
        node = cluster.nodes[0].node_id
        done = run_as("windows", code, "kill-node", node, "--json", env=laptop, stdin=terminal, exit_code=1)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert "not confirmed" in done.stdout


def test_ftray_run_waits_for_its_program_on_windows():
    done = run_as("windows", COMMAND_LINE, "run", "-c", "import ray; print(ray.init.__module__); exit(7)", exit_code=7)
    assert done.stdout.startswith("ftray.")
