"""The forks that stand in for new interpreters in these tests behave like them, and are used only where they can."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid

import psutil
import pytest
from support import forked_starts
from support.processes import MARK, marked

from ftray.cluster_utils import Cluster

DRIVER = """
# A program counts as a driver if it mentions ftray.init().
import json, os, sys
facts = [sys.argv, sys.path, os.getcwd(), dict(os.environ), os.getpgrp(), os.getsid(0), sys.warnoptions, input()]
print(json.dumps([os.getppid(), facts]))
sys.exit(7)
"""


def run(start, folder, **variables):
    """Returns whether the driver was forked, and what it has seen."""
    command = [sys.executable, "-W", "error", "-c", DRIVER, "word"]
    environ = {**os.environ, "PYTHONPATH": str(folder), **variables}
    with start(command, cwd=folder, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        parent, facts = json.loads(process.communicate(b"line\n", timeout=30)[0])
    assert process.returncode == 7
    return parent != os.getpid(), facts


def test_a_forked_driver_sees_what_an_executed_one_sees(tmp_path):
    is_forked, facts = run(subprocess.Popen, tmp_path, OWN="value")
    assert is_forked
    assert run(forked_starts.Popen, tmp_path, OWN="value") == (False, facts)


def test_other_settings_and_shadowed_modules_get_a_new_interpreter(tmp_path):
    assert not run(subprocess.Popen, tmp_path, PYTHONHASHSEED="12345")[0]
    (tmp_path / "msgspec.py").touch()
    assert not run(subprocess.Popen, tmp_path)[0]


@pytest.mark.cold_starts
def test_the_marker_turns_forks_off(tmp_path):
    assert not run(subprocess.Popen, tmp_path)[0]


def test_a_forked_node_is_found_by_its_mark_and_reports_its_signal(monkeypatch):
    monkeypatch.setenv(MARK, mark := uuid.uuid4().hex)
    with Cluster(heads=1) as cluster:
        (head,) = cluster.heads
        assert psutil.Process(head.pid).ppid() != os.getpid()
        assert head.pid in marked(mark) and head.process.poll() is None
        cluster.kill_head(0)
        assert head.process.returncode == -signal.SIGKILL
