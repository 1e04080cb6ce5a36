"""A machine of the local provider: records itself in its folder, then runs an `ftray` command.

Role: shell. The arguments are the folder and the command's. The command runs in this process, which saves the start of
an interpreter. The process holds the lock that it inherited until it exits.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

from ftray.raylet.session import dir_lock

PROCESS = "process"
EXIT_CODE = "exit-code"
HOLDER_POLL_S = 1.0


def main() -> None:
    folder = Path(sys.argv.pop(1))
    pid = os.getpid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The head may ignore or block it.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    process = {"pid": pid, "start_ticks": dir_lock.start_ticks(pid), "processes": dir_lock.processes()}
    (folder / PROCESS).write_text(json.dumps(process), "ascii")  # Fails if the machine has been terminated.
    root = str(folder.parents[2])
    if dir_lock.state_of(root) is not None:
        threading.Thread(target=_end_with_holder, args=(root,), daemon=True).start()
    try:
        runpy.run_module("ftray.cli", run_name="__main__")
    except SystemExit as stop:
        with contextlib.suppress(OSError):
            (folder / EXIT_CODE).write_text(str(stop.code or 0), "ascii")
        raise


def _end_with_holder(root: str) -> None:
    """A test cluster's session root belongs to one program (`session/scratch.py`), and its nodes end with that."""
    while dir_lock.state_of(root) is dir_lock.State.HERE:
        time.sleep(HOLDER_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)  # This closes the node's lifeline.
