"""pdb inside a simulated process.

Role: shell (the caller's terminal). The whole cluster stands still at a prompt, and nothing that the debugger does
takes virtual time. Runs that are not being debugged ignore `breakpoint()`.
"""

from __future__ import annotations

import pdb
import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, TextIO

from ftray.chaos.evidence.own_code import is_users


class Debugger(pdb.Pdb):
    """A pdb for simulated processes. `on_pause` is told when a prompt begins and ends. `on_quit` ends the run."""

    def __init__(
        self, stdin: TextIO, stdout: TextIO, on_pause: Callable[[bool], None], on_quit: Callable[[], None]
    ) -> None:
        super().__init__(stdin=stdin, stdout=stdout, nosigint=True, readrc=False)
        self._on_pause = on_pause
        self._on_quit = on_quit
        self._ended = False

    def watch(self, breakpoints: Sequence[tuple[str, int, str | None]]) -> None:
        for file, line, condition in breakpoints:
            self.set_break(file, line, cond=condition)
        if breakpoints:
            self.reset()
            self.botframe = sys._getframe()
            self.set_continue()
            sys.settrace(self.trace_dispatch)

    def stop_here(self, frame: FrameType) -> bool:
        return is_users(frame.f_code.co_filename) and super().stop_here(frame)

    def interaction(self, frame: FrameType | None, traceback: Any) -> None:
        if self._ended:
            self.set_continue()
            return
        self._on_pause(True)
        try:
            super().interaction(frame, traceback)
        finally:
            self._on_pause(False)

    def do_EOF(self, arg: str) -> bool:
        """Lets the run go on to its end when the input ends."""
        self.message("")
        self._ended = True
        self.clear_all_breaks()
        self.set_continue()
        return True

    def do_quit(self, arg: str) -> bool:
        sys.settrace(None)
        self._on_quit()
        return True

    do_q = do_exit = do_quit


def install(debugger: Debugger | None) -> None:
    def set_trace(*args: Any, **kwargs: Any) -> None:
        if debugger is not None:
            debugger.set_trace(sys._getframe(1))

    set_trace.__module__ = "pdb"
    set_trace.__qualname__ = "set_trace"
    sys.breakpointhook = pdb.set_trace = set_trace
