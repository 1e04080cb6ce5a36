"""The main program of the template (`template.py`).

Role: shell. A message is the name of a module to import, or a request for a worker. The template exits if it cannot
fork safely, and the program then has loky execute its workers.
"""

from __future__ import annotations

import fcntl
import gc
import os
import runpy
import select
import signal
import sys
import time
from importlib import import_module
from typing import Any

from ftray.util.processes import channel

IDLE_S = 300.0
"""As long as loky keeps an idle worker."""
ADOPTION_POLL_S = 0.0005


def _serve(fd: int) -> tuple[Any, list[channel.File]]:
    """Returns only in a worker, with its request. Raises SystemExit if the template is of no more use."""
    import_module("ftray.util.joblib.backend")
    from ftray.base.preload.loading import other_threads

    with channel.socket_of(channel.File(fd)) as sock:
        receiver = channel.Receiver(sock)
        while select.select([sock], [], [], IDLE_S)[0] and (message := receiver.receive()):
            _, request, files = message
            if isinstance(request, str):
                if (part := request.partition(".")[2]) in (sklearn := import_module("sklearn")).__all__:
                    getattr(sklearn, part)
                continue
            if other_threads():
                break
            gc.freeze()  # A worker's collections would copy all pages, also at its exit.
            if not (middle := os.fork()):
                _pass_to_program(files.pop())
                return request, files
            files.clear()
            os.waitpid(middle, 0)
    raise SystemExit


def _pass_to_program(reply: channel.File) -> None:
    """Returns in a child that the program has adopted. It reports itself, so the template may die at any moment."""
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == middle:
        time.sleep(ADOPTION_POLL_S)
    with channel.socket_of(reply) as sock:
        channel.send(sock, os.getpid(), None)


def main(fd: int) -> None:
    gc.disable()
    try:
        (command, fds, environ, mask), files = _serve(fd)
    except BaseException:  # A worker that loky executes reports the error of an import.
        os._exit(0)
    # loky has pickled the numbers of the descriptors.
    moved = [fcntl.fcntl(each.fd, fcntl.F_DUPFD, max(fds) + 1) for each in files]
    files.clear()
    for source, target in zip(moved, fds):
        os.dup2(source, target)
        os.close(source)
    os.environ.update(environ)
    if (random := sys.modules.get("numpy.random")) is not None:
        random.seed()
    gc.enable()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    sys.argv = command[2:]
    runpy.run_module(command[2], run_name="__main__", alter_sys=True)
