"""The *template*: a new interpreter that imports joblib while the program goes on, and forks loky's workers.

Role: shell, in the program; `template_process.py` is the other side. loky starts each worker as always, except that a
fork of the template stands in for its `exec`. The program adopts the worker, and so is its parent.

Rules: the template runs none of the program's code. It imports only what the worker would import before any such code:
joblib, and scikit-learn for that library's own loops. If a new interpreter would differ from it, loky executes one.

Rejected: forking the program (workers would get its seeds, settings and thread pools); preloading other libraries (a
call may set a variable before it imports them); starting the workers early (each would import everything).
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any

from joblib.externals.loky.backend import fork_exec as loky

from ftray.base.preload.libraries import IGNORED_VARIABLES, is_installed
from ftray.util.processes import channel
from ftray.util.processes.crew import sockets
from ftray.util.processes.inheritance import is_work_local

INHERITED = ("Umask", "Uid", "Gid", "Groups", "NSpgid", "SigIgn", "Cap", "NoNewPrivs", "Seccomp", "Cpus_", "Mems_")
"""The lines of `/proc/self/status` that a child gets."""
PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 36, 37

_execute = loky.fork_exec
_template: Template | None = None


def _surroundings(variables: Mapping[str, str]) -> object:
    """Returns what decides the state of an interpreter that starts now. Raises OSError."""
    status, *others = (Path("/proc/self", name).read_text() for name in ("status", "limits", "cgroup", "oom_score_adj"))
    files = [(each.st_dev, each.st_ino) for each in (*map(os.stat, (0, 1, 2)), os.stat("."), os.stat("/"))]
    path = [(each, os.stat(each).st_mtime_ns) if is_installed(each) else each for each in map(str, sys.path)]
    environ = {name: value for name, value in {**os.environ, **variables}.items() if name not in IGNORED_VARIABLES}
    lines = [line for line in status.splitlines() if line.startswith(INHERITED)]
    return lines, others, files, path, environ, os.nice(0), sys.executable, os.getpid()


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    if prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0) or prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError("this system has no subreapers")
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


class Template:
    """A process that loky starts with these very `variables` is forked from it. This is also a finder in
    `sys.meta_path`, which tells the template the parts of scikit-learn that the program imports before its first loop.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self.variables = variables
        self.has_sklearn = False
        self.follows_imports = True
        self._lock = threading.Lock()
        self._surroundings = _surroundings(variables)
        self._socket, other = channel.socket_pair()
        sockets.add(self._socket)
        code = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__}_process import main; main({other.fd})"
        command = [sys.executable, "-c", code, *map(str, sys.path)]
        os.set_inheritable(other.fd, True)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])  # Ctrl-C must not print its traceback.
        try:
            self.end = Finalize(None, self._kill, (_execute(command, [other.fd], env=variables),), exitpriority=0)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        for name in list(sys.modules):
            self.find_spec(name)
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if self.follows_imports and name.partition(".")[0] == "sklearn" and name.count(".") <= 1:
            self.has_sklearn = True
            with suppress(OSError):
                channel.send(self._socket, 0, name, flags=channel.NO_WAIT)

    def fork(self, command: list[str], fds: list[int]) -> int | None:
        """Returns the id of a child that runs loky's command with these descriptors. None if there can be none."""
        with suppress(OSError):
            if _surroundings(self.variables) == self._surroundings:
                mask = list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, [])))
                sock, other = channel.socket_pair()
                with sock, self._lock, _adopting_orphans():
                    request = command, fds, {**os.environ, **self.variables}, mask
                    channel.send(self._socket, 0, request, [*(channel.File(os.dup(fd)) for fd in fds), other])
                    del other
                    if (reply := channel.Receiver(sock).receive()) is not None:
                        return reply[0]
        self.end()
        return None

    def _kill(self, pid: int) -> None:
        self._socket.close()
        with suppress(ChildProcessError):  # The program has reaped it.
            if not os.waitpid(pid, os.WNOHANG)[0]:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _fork_exec(command: list[str], fds: list[int], env: Any = None) -> Any:
    pid = _template.fork(command, fds) if _template and env is _template.variables else None
    return pid or _execute(command, fds, env=env)


def start_template(variables: Mapping[str, str]) -> None:
    """Starts the template for workers with these further variables, once, and only in the main process of a program."""
    global _template
    is_child = multiprocessing.parent_process() or hasattr(multiprocessing.current_process(), "_inheriting")
    if not _template and not is_child and os.environ.get("FTRAY_PRELOAD_LIBRARIES") != "0" and is_work_local():
        with suppress(OSError):
            _template = Template(variables)
            loky.fork_exec = _fork_exec


def worker_variables(variables: Mapping[str, str], imports_sklearn: bool) -> Mapping[str, str]:
    """Returns the variables, as the object that selects the template if that suits. `imports_sklearn` says that these
    workers import that library before they run any of the program's code."""
    if _template is None:
        return variables
    _template.follows_imports = False  # Removing a finder could make another thread's import skip the next one.
    if variables == _template.variables and (imports_sklearn or not _template.has_sklearn) and is_work_local():
        return _template.variables
    _template.end()
    return variables
