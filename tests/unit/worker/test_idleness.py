"""An actor with work in the background is not idle. tests/simulated/deployment/test_autoscaling.py moves idle ones."""

from __future__ import annotations

import subprocess
import sys

# The test's own process has threads and children that it does not control.
CODE = """
import os, socket, subprocess, threading
from types import SimpleNamespace
from ftray.worker.actor_host.idleness import Idleness
from ftray.worker.execution.task_events import TaskEvents

unfinished, end = [], threading.Event()
actor = SimpleNamespace(has_background_tasks=True)
state = SimpleNamespace(started={}, creation=SimpleNamespace(durable=True), actor=actor)
own = socket.create_server(("127.0.0.1", 0))
idleness = Idleness(state, TaskEvents(10, str), unfinished, SimpleNamespace(has_socket=own.fileno().__eq__))
assert idleness.since_s() is None
actor.has_background_tasks = False
wakeup = socket.socketpair()
pipe = os.pipe()
socket.setdefaulttimeout(30)
assert idleness.since_s() == 0 and idleness.is_lossless() and idleness.may_move()
assert os.get_blocking(wakeup[0].fileno()) and os.get_blocking(pipe[0])
with socket.create_server(("127.0.0.1", 0)):
    assert idleness.since_s() is None and not idleness.may_move()
with socket.create_connection(own.getsockname()):
    assert idleness.since_s() == 0 and not idleness.is_lossless()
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


def test_servers_threads_subprocesses_and_submitted_tasks_count_as_work():
    subprocess.run([sys.executable, "-c", CODE], check=True)
