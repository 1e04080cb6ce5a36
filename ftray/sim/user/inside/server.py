"""The main program of an interpreter that runs are forked from (`../interpreters.py`).

Role: shell. Ctrl-C is left to the caller, which kills this process, and so its descendants.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import shutil
import signal
import socket
import sys
import tempfile

from ftray.base import system
from ftray.chaos.record import INTERNAL_ERROR
from ftray.chaos.verdicts.observation import Observation
from ftray.sim.user.interpreters import receive, send
from ftray.sim.user.records import ALIAS, Order, Outcome


def serve() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sock = socket.socket(fileno=int(sys.argv[1]))
    root = sys.argv[2]
    sock.set_inheritable(False)
    from ftray.sim.cluster import isolation
    from ftray.sim.user.inside import run, stand_ins  # noqa: F401

    isolation._import_runtime()
    stand_ins.install()
    with contextlib.suppress(EOFError, OSError):
        while True:
            template, _ = receive(sock)
            if (pid := os.fork()) == 0:
                _serve_template(sock, root, *template)
            if os.waitpid(pid, 0)[1]:
                break
            send(sock, None)
    shutil.rmtree(root, ignore_errors=True)


def _serve_template(
    sock: socket.socket, root: str, libraries: tuple[str, ...], path: tuple[str, ...], environment: dict[str, str]
) -> None:
    code = 1
    try:
        system.set_parent_death_signal(signal.SIGKILL)
        os.chdir(root)
        os.environ.clear()
        os.environ.update(environment)
        sys.path[:] = path
        if ALIAS in libraries:
            importlib.import_module("ftray.compat").install()
        for name in libraries:
            with contextlib.suppress(BaseException):  # The run will import it again, and show the error.
                importlib.import_module(name)
        gc.freeze()
        while (message := receive(sock))[0] is not None:
            send(sock, _run(root, *message))
        code = 0
    except EOFError, OSError:
        pass
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(code)


def _run(root: str, order: Order, terminal: list[int]) -> Outcome:
    from ftray.sim.cluster.isolation import RunAbortedError, isolated
    from ftray.sim.user.inside.run import Run

    folder = tempfile.mkdtemp(dir=root)
    for number, fd in enumerate(terminal):
        os.dup2(fd, number)
        os.close(fd)
    try:
        return isolated(lambda: Run(order, os.path.realpath(folder)).run(), cpu_limit_s=0.0)
    except RunAbortedError as error:
        if signal.SIGXCPU.name in str(error):
            return Outcome(
                observation=Observation(hang=(f"native code computed for over {order.cpu_limit_s:g} s",)),
                out_of_time=True,
            )
        return Outcome(refusal=f"{INTERNAL_ERROR}\nThe simulation has crashed: {error}")
    finally:
        with open(os.devnull, "r+b") as null:
            for number in range(len(terminal)):
                os.dup2(null.fileno(), number)
        shutil.rmtree(folder, ignore_errors=True)
