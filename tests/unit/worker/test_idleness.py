"""An actor with work in the background is not idle. tests/simulated/test_autoscaling.py moves idle ones."""

from __future__ import annotations

import subprocess
import sys

# The test's own process has threads and children that it does not control.
CODE = """
import subprocess, threading
from types import SimpleNamespace
from ftray.worker.actor_host.idleness import Idleness
from ftray.worker.execution.task_events import TaskEvents

unfinished, end = [], threading.Event()
idleness = Idleness(SimpleNamespace(started={}), TaskEvents(10, str), unfinished)
assert idleness.since_s() == 0
with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
    assert idleness.since_s() is None
thread = threading.Thread(target=end.wait, daemon=True)
thread.start()
assert idleness.since_s() is None
end.set()
thread.join()
assert idleness.since_s() == 0
unfinished.append("a task")
assert idleness.since_s() is None
"""


def test_threads_subprocesses_and_submitted_tasks_count_as_work():
    subprocess.run([sys.executable, "-c", CODE], check=True)
