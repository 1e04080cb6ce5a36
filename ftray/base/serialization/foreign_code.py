"""Disarms the functions that another minor version of Python has pickled, since their bytecode would crash this one.

Role: shell. The processes of a cluster have one version, so such a function comes from stored data: a durable actor's
state, or a checkpoint. It keeps its name and attributes, and raises when it is called. So the data around it loads.

Rejected: refusing the pickle (one `lambda` would make a whole state unreadable).
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Iterable
from opcode import opmap
from types import CodeType
from typing import Any, NoReturn

from ftray.base.serialization.reached_code import functions_in

PYTHON_MINOR = sys.version_info.minor
_FIRST = frozenset(opmap[name] for name in ("RESUME", "MAKE_CELL", "COPY_FREE_VARS", "RETURN_GENERATOR"))
_LAST = frozenset(opmap[name] for name in ("RETURN_VALUE", "RERAISE", "RAISE_VARARGS", "JUMP_BACKWARD_NO_INTERRUPT"))


def _cannot_run(*arguments: Any, **keywords: Any) -> NoReturn:
    raise RuntimeError(
        "this function was stored by another minor version of Python, so it cannot run. If it is in a durable actor's "
        "state, replace it in `__setstate__` and restart the actor with that code. If it is in a checkpoint, change "
        "`checkpoint_version`"
    )


def runnable(code: CodeType, python_minor: int | None) -> CodeType:
    """The code, or a substitute if another version has made it. Pickles from before 0.4.0 state no version."""
    is_native = _has_native_ends(code) if python_minor is None else python_minor == PYTHON_MINOR
    if is_native:
        return code
    return _cannot_run.__code__.replace(
        co_name=code.co_name, co_qualname=code.co_qualname, co_freevars=code.co_freevars
    )


def _has_native_ends(code: CodeType) -> bool:
    """Each version from 3.11 to 3.15 has its own numbers for the instructions that begin and end a function."""
    raw: bytes = getattr(code, "_co_code_adaptive")  # noqa: B009  # `co_code` would interpret the instructions.
    operations = [each for each in raw[::2] if each != opmap["EXTENDED_ARG"]]
    return operations[0] in _FIRST and (operations[-1] in _LAST or operations[-2] == opmap["JUMP_BACKWARD"])


class ClassUnpickler(pickle.Unpickler):
    """Loads a stored class, also if it names private classes of another version's standard library."""

    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except ImportError, AttributeError:
            if module.partition(".")[0] not in sys.stdlib_module_names:
                raise
            return type(name, (), {})


def has_disarmed(attributes: Iterable[Any]) -> bool:
    """Whether one of a class's attributes is a method that cannot run."""
    functions = (function for each in attributes for function in functions_in(each))
    return any(each.__code__.co_consts == _cannot_run.__code__.co_consts for each in functions)


def is_foreign_class(value: object) -> bool:
    return isinstance(value, type) and any(has_disarmed(vars(base).values()) for base in value.__mro__)
