"""Ends a run at a call that cannot be simulated, and names the call.

Role: part of the simulated kernel. No exception is raised, so the program cannot hide the call by catching one. Only a
library that is being imported gets an `OSError`: some look for IPv6 or for programs then, and cope with a refusal.
"""

from __future__ import annotations

import _posixsubprocess
import linecache
import multiprocessing.process
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from ftray.chaos.evidence.own_code import is_users
from ftray.sim.user.inside import stand_ins

SOCKETS = "sockets would reach outside the simulation"
PROCESSES = "a real process would run outside the simulation"
TIMERS = "its timer would run in real time"
EVENTS = {
    **dict.fromkeys(("socket.__new__", "socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"), SOCKETS),
    **dict.fromkeys(("socket.getnameinfo", "socket.connect", "socket.sendto"), SOCKETS),
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.fork", "os.forkpty", "os.posix_spawn", "os.exec"), PROCESSES),
}
"""Audit events, and why each is refused."""


def install(refuse: Callable[[str], None]) -> None:
    """Intercepts the calls that cannot be simulated. `refuse` ends the run with a message."""

    def on_call(name: str, why: str) -> None:
        frame: FrameType | None = sys._getframe(2)
        entry = ""
        while frame is not None and not is_users(frame.f_code.co_filename):
            code = frame.f_code
            if code.co_name == "<module>":
                raise PermissionError(f"{name} cannot be simulated")
            module = frame.f_globals.get("__name__", "")
            if not module.startswith(("ftray.sim.", "ftray.chaos.")):
                entry = f"{module}.{code.co_qualname.removesuffix('.__init__')}"
            frame = frame.f_back
        call = name if entry in ("", name) or frame is None or entry == "socket.socket" else f"{entry} (through {name})"
        where = ""
        if frame is not None:
            path = frame.f_code.co_filename
            line = frame.f_lineno
            where = f"\n  {path}:{line}, in {frame.f_code.co_name}: {linecache.getline(path, line).strip()}"
        refuse(
            f"{call} cannot be simulated: {why}. Replace the call with a fake in simulations, where FTRAY_SIM is set, "
            f"or test the program on real processes with `ftray chaos run`.{where}"
        )

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event in EVENTS:
            on_call(event.replace("__new__", "socket"), EVENTS[event])

    def refusing(name: str, why: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: on_call(name, why)

    sys.addaudithook(on_event)
    vars(_posixsubprocess).update(fork_exec=refusing("multiprocessing", PROCESSES))
    multiprocessing.process.BaseProcess.start = refusing("multiprocessing.Process.start", PROCESSES)  # type: ignore[method-assign]
    stand_ins.point("signal", **{name: refusing(f"signal.{name}", TIMERS) for name in ("alarm", "setitimer")})
