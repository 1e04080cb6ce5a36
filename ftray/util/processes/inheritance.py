"""Chooses whether and how process workers start, and tracks which globals of the main program they have.

Role: shell. A function or class that a worker has is pickled by name, as the standard library does, and runs with the
worker's globals. Only what would fail there is sent by value (`by_value.py`): lambdas, closures, and what the program
has defined too late for the worker to have it.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, cached_property
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ftray.base import system
from ftray.base.serialization.instructions import codes_of

MAIN_NAMES = ("__main__", "__mp_main__")
"""A spawned worker imports the main program under the second name."""
DEFINITIONS = (FunctionType, type, ModuleType, type(cache(len)))
CLUSTER_VARIABLES = ("FTRAY_ADDRESS", "FTRAY_FORCED_ADDRESS", "FTRAY_CHECKPOINT_DIR")


def is_work_local() -> bool:
    """Whether calls without ftray's options need nothing of a session, and can only run on this machine."""
    if sys.platform != "linux" or not system.owns_interpreter:
        return False
    has_variables = any(map(os.environ.get, CLUSTER_VARIABLES))
    if "ftray.features.current_core" not in sys.modules:
        return not has_variables
    from ftray.owner.shell.runtime import fork_guard
    from ftray.util.processes.session import is_dispensable

    return fork_guard.forked or (not has_variables and is_dispensable())  # A fork cannot use its parent's session.


def _core() -> Any:
    """This process's core or None, without the cost of importing the runtime."""
    return (runtime := sys.modules.get("ftray.features.current_core")) and runtime.core_or_none()


def cpu_count(default: Callable[[], int] | None = None) -> int:
    """The default number of process workers: the CPUs of the program's session, or else the original's number."""
    if _core() is None:
        return (default or os.process_cpu_count)() or 1
    from ftray.api.context import cluster_resources

    return max(1, int(cluster_resources().get("CPU", 1)))


def may_bundle() -> bool:
    if (core := _core()) is None:
        return os.environ.get("FTRAY_PIPELINE_DEPTH_MAX") != "1"
    return bool(core.runtime.config.pipeline_depth_max > 1)


def main_globals() -> dict[str, Any]:
    """The globals of the main program's functions. In a spawned worker, its module has only a copy of them."""
    space = vars(sys.modules["__main__"])
    return _imported_main() or space if space.get("__name__") == "__mp_main__" else space


@cache
def _imported_main() -> dict[str, Any] | None:
    functions = _functions_among(vars(sys.modules["__main__"]).values())
    return next((each.__globals__ for each in functions if each.__globals__.get("__name__") == "__mp_main__"), None)


def _functions_among(values: Iterable[Any]) -> list[FunctionType]:
    """The functions among the main program's globals, with methods and decorated functions."""
    found = [each for each in values if issubclass(type(each), DEFINITIONS)]
    classes = [each for each in found if isinstance(each, type) and each.__module__ in MAIN_NAMES]
    found += [method for each in classes for method in vars(each).values()]
    found += [vars(each).get("__wrapped__") for each in found if issubclass(type(each), DEFINITIONS)]
    return [each for each in found if type(each) is FunctionType]


def has_own_module(function: FunctionType) -> bool:
    """Whether a function's globals are those of a module. A profiler runs a script with others."""
    space = function.__globals__
    return space is main_globals() or getattr(sys.modules.get(space.get("__name__", "")), "__dict__", None) is space


class Inheritance:
    """The globals of the main program that workers have from their start.

    Without `names` they have no main program, and each function that is sent has globals of its own. With `has_data`
    their variables have the present values; otherwise only the definitions are known to be the same.
    """

    def __init__(self, names: Iterable[str] | None, has_data: bool = False, is_worker: bool = False) -> None:
        self.names = None if names is None else frozenset(names)
        self.is_worker = is_worker
        self._values: dict[str, Callable[[], object]] = {}
        self._late: dict[Any, tuple[str, ...]] = {}
        for name, value in main_globals().copy().items():
            if name in (self.names or ()) and (has_data or issubclass(type(value), DEFINITIONS)):
                self.note(name, value)

    def note(self, name: str, value: object) -> None:
        try:
            self._values[name] = weakref.ref(value)  # The program's finalisers must not wait for a pool.
        except TypeError:
            self._values[name] = lambda: value

    def has(self, name: str, value: object) -> bool:
        known = self._values.get(name)
        return known is not None and known() is value and (value is not None or type(known) is not weakref.ref)

    def has_definition(self, definition: Any) -> bool:
        """Whether the other side finds a function or class of the main program under its name."""
        name = definition.__qualname__.partition(".")[0]
        return "<" not in definition.__qualname__ and self.has(name, main_globals().get(name))

    def name_of(self, definition: Any) -> str:
        """The name under which the other side has a definition, or ''. A class from a factory is under its global."""
        if self.has_definition(definition):
            return str(definition.__qualname__)
        is_made = isinstance(definition, type) and "<" in definition.__qualname__
        return next((name for name in self._values if self.has(name, definition)), "") if is_made else ""

    def late_globals(self, definition: Any) -> tuple[str, ...]:
        """The globals that a definition reaches, and that the program has made after workers got their own."""
        if (found := self._late.get(definition)) is None:
            late = () if self.is_worker else self._mentioned.intersection(main_globals()) - (self.names or set())
            if late:
                late &= _globals_reached(definition)
            found = self._late[definition] = tuple(late)
        return found

    @cached_property
    def _mentioned(self) -> set[str]:
        """The names in the code that workers have. Most programs have no late global among them, and need no walk."""
        functions = _functions_among(known() for known in self._values.values())
        codes = [each.__code__ for each in functions if each.__globals__ is main_globals()]
        return {name for code in codes for inner in codes_of(code) for name in inner.co_names}


def _globals_reached(definition: Any) -> set[str]:
    """Returns the globals that a function or class of the main program reads, directly or not. One that it also assigns
    is each process's own, like a connection or a random generator that is made on first use."""
    import dis

    from ftray.base.serialization.reached_code import Reach, SentCode

    codes = [code for each in Reach(SentCode(definition), [definition]).functions for code in codes_of(each.__code__)]
    steps = [step for code in codes for step in dis.get_instructions(code)]
    read, assigned = ({x.argval for x in steps if x.opname == name} for name in ("LOAD_GLOBAL", "STORE_GLOBAL"))
    return read - assigned


class _Own:
    inheritance: Inheritance | None = None
    """Set only in a process worker: the globals that it has got from the program."""


own = _Own()


class Start:
    """How workers are started: by a context of `multiprocessing`, with further arguments for its `Process`.

    `imported` has the globals that a worker gets by importing the main program. It is None for a forked worker, and for
    one without the main program."""

    def __init__(self, context: Any, imported: Iterable[str] | None = None, **arguments: Any) -> None:
        self.context = context
        self.forks: bool = context.get_start_method() == "fork"
        self.arguments = arguments
        self._imported = imported

    def inheritance(self) -> Inheritance:
        """Returns what a worker has that starts now."""
        return Inheritance(main_globals(), has_data=True) if self.forks else Inheritance(self._imported)


def choose_start(context: Any, default_method: str | None = None) -> Start | None:
    """Returns how the original would start workers. None if cluster workers must serve instead.

    A script without a main guard cannot be imported by a worker. It was written for `fork`, and gets that method
    unless it has asked for another one."""
    if not is_work_local():
        return None
    method = default_method or multiprocessing.get_start_method(allow_none=True)
    chosen = context or multiprocessing.get_context(method)
    if chosen.get_start_method() == "fork":
        return Start(chosen)
    if (imported := _imported_globals()) is not None:
        return Start(chosen, imported)
    is_default = context is None and method in (default_method, multiprocessing.get_all_start_methods()[0])
    return Start(multiprocessing.get_context("fork")) if is_default else None


def _imported_globals() -> set[str] | None:
    """The globals that an import of the main program sets. None if the import would reach this call."""
    import ast
    import dis
    from pathlib import Path

    space = main_globals()
    module_name = getattr(space.get("__spec__"), "name", "")
    if not space.get("__file__") or module_name.rpartition(".")[2] == "__main__":
        return set()  # `multiprocessing` imports no such program.
    try:
        tree = ast.parse(Path(space["__file__"]).read_bytes())
    except OSError, SyntaxError, ValueError:
        return None
    guards = [each for each in ast.walk(tree) if isinstance(each, ast.If) and "__name__" in ast.unparse(each.test)]
    if (line := _line_of_main()) and not any(each.lineno <= line <= (each.end_lineno or 0) for each in guards):
        return None
    for guard in guards:
        guard.body = [ast.Pass()]
    code: CodeType = compile(ast.fix_missing_locations(tree), space["__file__"], "exec", dont_inherit=True)
    return {step.argval for step in dis.get_instructions(code) if step.opname in ("STORE_NAME", "STORE_GLOBAL")}


def _line_of_main() -> int:
    """The line that the top level of the main program is running, or 0."""
    with suppress(KeyError):
        frame: Any = sys._current_frames()[threading.main_thread().ident or 0]
        while frame is not None:
            if frame.f_globals is main_globals() and frame.f_code.co_name == "<module>":
                return int(frame.f_lineno)
            frame = frame.f_back
    return 0
