"""The parent of an entrypoint. It ensures that no process of the job outlives the entrypoint or the supervisor.

Role: shell; a script that imports only the standard library, so that it starts in milliseconds. Its arguments are the
descriptor for its reports, and the command. It reports two lines: the entrypoint's pid, and at the end its exit code.
A line on stdin requests a stop: SIGTERM, and SIGKILL after that many seconds. A further one can only shorten the time.
End-of-file means that the supervisor has died: SIGKILL at once.

Rejected: signalling only a process group (`timeout`, `setsid` and job-control shells leave it); a parent-death signal
(it reaches one process); `posix_spawn` (it has no `setsid` in a Python that was built with an old C library, such as
conda-forge's); `subprocess` (its import would delay the start of every job).
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import sys
import time

PR_SET_NAME = 15
PR_SET_CHILD_SUBREAPER = 36
NOT_STARTED = 127
"""The exit code of shells for a command that is not found."""
KILL_POLL_S = 0.01
KILL_TIMEOUT_S = 10.0
"""Processes of another user, or stuck in the kernel, are abandoned after this time."""


def signal_descendants(signum: int) -> None:
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                children.setdefault(int(file.read().rpartition(b")")[2].split()[1]), []).append(int(name))
        except OSError, IndexError:
            continue  # It has exited.
    ahead = children.pop(os.getpid(), [])
    for pid in ahead:
        ahead += children.pop(pid, ())
        try:
            os.kill(pid, signum)
        except OSError:
            continue


def reap(codes: dict[int, int], entrypoint: int) -> bool:
    """Collects exited children. Returns whether any are left."""
    try:
        while (found := os.waitpid(-1, os.WNOHANG))[0]:
            if found[0] == entrypoint:
                codes[entrypoint] = os.waitstatus_to_exitcode(found[1])
    except ChildProcessError:
        return False
    return True


def report(fd: int, number: int) -> None:
    try:
        os.write(fd, b"%d\n" % number)
    except BrokenPipeError:
        return  # The supervisor has died, which stdin also shows.


def start_shell(command: str) -> int:
    """Runs the command in a new session. Returns its pid once the child has left this script's signal handlers."""
    started_r, started_w = os.pipe()
    if pid := os.fork():
        os.close(started_w)
        os.read(started_r, 1)  # `exec` closes the other end.
        os.close(started_r)
        return pid
    try:
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDWR), 0)
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them.
            signal.signal(signum, signal.SIG_DFL)
        os.execv("/bin/sh", ["sh", "-c", command])
    except OSError as error:
        os.write(2, os.fsencode(f"the job's command could not start, because /bin/sh cannot run: {error}\n"))
    finally:
        os._exit(NOT_STARTED)


def main(reports: int, command: str) -> None:
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    prctl(PR_SET_NAME, b"ftray:job", 0, 0, 0)
    wake_r, wake_w = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wake_w, warn_on_full_buffer=False)
    for signum in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(signum, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.set_inheritable(reports, False)
    pid = start_shell(command)
    report(reports, pid)
    codes: dict[int, int] = {}
    deadline: float | None = None
    while reap(codes, pid) and (not codes if deadline is None else time.monotonic() < deadline):
        ready = select.select([0, wake_r], [], [], deadline and max(0.0, deadline - time.monotonic()))[0]
        if wake_r in ready:
            os.read(wake_r, 4096)
        if 0 in ready:
            if not (lines := os.read(0, 4096).split()):
                break
            requested = time.monotonic() + min(map(float, lines))
            if deadline is None:
                signal_descendants(signal.SIGTERM)
            deadline = min(requested, deadline or requested)
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while reap(codes, pid) and time.monotonic() < deadline:
        signal_descendants(signal.SIGKILL)
        time.sleep(KILL_POLL_S)
    report(reports, codes.get(pid, -signal.SIGKILL))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
