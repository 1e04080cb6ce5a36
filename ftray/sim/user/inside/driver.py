"""The main thread of the simulated driver: runs the script, module or function as the interpreter would.

Role: shell.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import io
import os
import pickle
import pprint
import runpy
import sys
import traceback
from typing import Any

from ftray.base import system
from ftray.base.serialization.codec import dump_inband
from ftray.chaos.evidence.own_code import is_users
from ftray.exceptions import ObjectReconstructionFailedMaxAttemptsExceededError
from ftray.sim.kernel.scheduler import running
from ftray.sim.user.inside.threads import join_at_exit
from ftray.sim.user.records import Program

DEPTH_MAX = 20


class Driver:
    def __init__(self, program: Program) -> None:
        self.value: bytes | None = None
        self.value_text = ""
        self.excuse = ""
        self._program = program

    def main(self) -> None:
        code = 0
        try:
            self._run()
        except SystemExit as stop:
            code = stop.code & 0xFF if isinstance(stop.code, int) else int(stop.code is not None)
            if not isinstance(stop.code, int | None):
                print(stop.code, file=sys.stderr)
        except BaseException as error:
            code = 1
            if isinstance(getattr(error, "cause", error), ObjectReconstructionFailedMaxAttemptsExceededError):
                self.excuse = "a lost result had used up its task's retries"
            _print_error(error)
        join_at_exit(running.thread.process)
        while running.thread.process.exit_functions:
            try:
                system.run_exit_functions()
            except (Exception, SystemExit) as error:
                _print_error(error)
        for stream in (sys.stdout, sys.stderr):
            if not getattr(stream, "closed", False):
                stream.flush()
        for value in list(vars(sys.modules["__main__"]).values()):  # The interpreter would close these at its exit.
            if isinstance(value, io.IOBase) and not value.closed:
                value.flush()
        system.exit_now(code)

    def _run(self) -> None:
        program = self._program
        main = vars(sys.modules["__main__"])
        sys.argv = [program.path or program.name, *program.arguments]
        if program.module:
            runpy._run_module_as_main(program.module)  # type: ignore[attr-defined]
        elif program.path:
            main.update(__file__=os.path.join(program.folder, program.path), __cached__=None)
            with open(main["__file__"], "rb") as file:
                code = compile(file.read(), main["__file__"], "exec", dont_inherit=True)
            exec(code, main)
        else:
            function, arguments = pickle.loads(program.function)
            value = function(*arguments)
            if inspect.iscoroutine(value):
                value = asyncio.run(value)
            if value is not None:
                self.value_text = f"returned {pprint.pformat(_plain(value, 0), width=100)}\n"
                self.value = dump_inband(value)


def _print_error(error: BaseException) -> None:
    trace = error.__traceback__
    while trace is not None and not is_users(trace.tb_frame.f_code.co_filename):
        trace = trace.tb_next
    traceback.print_exception(type(error), error, trace)


def _plain(value: Any, depth: int) -> Any:
    """A value whose text shows all of it: the `repr` of an array, a table or a plain object does not."""
    if depth > DEPTH_MAX or isinstance(value, type):
        return value
    if isinstance(value, dict):
        return {key: _plain(each, depth + 1) for key, each in value.items()}
    if isinstance(value, list | tuple):
        items = [_plain(each, depth + 1) for each in value]
        return items if isinstance(value, list) else tuple(items)
    for name in ("tolist", "to_pydict", "to_dicts", "to_dict"):
        if callable(getattr(type(value), name, None)) and not is_users(
            getattr(sys.modules.get(type(value).__module__), "__file__", "") or ""
        ):
            return _plain(getattr(value, name)(), depth + 1)
    if dataclasses.is_dataclass(value):
        return type(value).__name__, {
            x.name: _plain(getattr(value, x.name), depth + 1) for x in dataclasses.fields(value)
        }
    if repr(value) == object.__repr__(value):
        return type(value).__name__, _plain(getattr(value, "__dict__", {}), depth + 1)
    return value
