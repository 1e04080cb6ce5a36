"""Names that Python resolves late, or never, do not prevent a function from running remotely."""

from __future__ import annotations

import math
import sys
import types
import typing
from typing import Any

import pytest

from ftray.api.calls.actor_facts import ClassFacts
from ftray.api.calls.signatures import Arity, signature_of
from ftray.base.serialization import deferred_names
from ftray.base.serialization.codec import deserialize, serialize
from ftray.runtime_env import RuntimeEnv

pytestmark = pytest.mark.python_build

PROGRAM = """
import dataclasses, functools, threading

lock = threading.Lock()

def plain(a: Unknown, *, b: unknown.Kind = 1) -> Unknown:
    "Adds."
    return a + b + plain.more

plain.more = 10

def hook() -> Unknown:
    pass

@functools.wraps(plain)
def wrapper(*args: Unknown):
    return plain(*args)

wrapper.__signature__ = None

@dataclasses.dataclass
class Chain:
    value: Unknown
    next: Chain | None = None

    def length(self, more: Unknown = 0) -> Unknown:
        return 1 + more + (self.next.length() if self.next else 0)

def add(a: Unknown, b: int = 2):
    "Adds."
    return a + b + add.more

add.more = 10
"""
"""A main program without `from __future__ import annotations`."""


def copy_of(value: Any) -> Any:
    return deserialize(serialize(value).to_bytes())


def test_forward_references_travel_as_text() -> None:
    ref = typing.ForwardRef("Later", module=__name__, is_class=True)
    back = copy_of(ref)
    assert back == ref
    assert (back.__forward_arg__, back.__forward_module__, back.__forward_is_class__) == ("Later", __name__, True)


def test_a_function_travels_with_its_annotations_as_text(program: Any) -> None:
    add = program.add
    back = copy_of(add)
    assert back(1) == 13
    assert back.__annotations__ == {"a": "Unknown", "b": "int"}
    assert (back.__doc__, back.__qualname__, back.__module__) == ("Adds.", "add", "__main__")
    program.Unknown = float
    assert add.__annotations__ == {"a": float, "b": int}, "the user's own was changed"


def test_unrelated_errors_still_raise() -> None:
    held = sys._getframe()
    with pytest.raises(Exception, match="frame"):
        copy_of(lambda: held)


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Any:
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    exec(compile(PROGRAM, "<program>", "exec", dont_inherit=True), module.__dict__)
    return module


def test_names_that_only_type_checkers_know(program: Any) -> None:
    with pytest.raises(NameError):
        _ = program.plain.__annotations__
    assert copy_of(program.plain)(1, b=2) == 13
    assert copy_of(program.Chain)(1, program.Chain(2)).length() == 2
    assert copy_of(program.Chain(1, program.Chain(2))).length(5) == 7
    assert Arity(signature_of(program.plain)).low == 1
    signature = signature_of(program.plain)
    assert signature is not None and list(signature.parameters) == ["a", "b"]
    assert signature_of(program.wrapper) is not None
    assert set(ClassFacts(program.Chain).methods) >= {"length"}
    assert "__annotate_func__" not in ClassFacts(program.Chain).methods
    assert RuntimeEnv(worker_process_setup_hook=program.hook)


def test_a_lazy_import_is_replaced_by_its_target() -> None:
    rebuild, arguments = deferred_names._reduce_lazy_import(types.SimpleNamespace(resolve=lambda: math))
    assert rebuild(*arguments) is math


@pytest.mark.skipif(sys.version_info < (3, 15), reason="there are lazy imports since Python 3.15")
def test_functions_with_lazy_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    program = "lazy import colorsys\nlazy from fractions import Fraction\ndef f(): return colorsys, Fraction(1, 2)"
    exec(compile(program, "<program>", "exec", dont_inherit=True), module.__dict__)
    library, half = copy_of(module.__dict__["f"])()
    assert library.__name__ == "colorsys" and half == 0.5


def test_type_aliases_may_contain_themselves_and_unknown_names() -> None:
    type Json = dict[str, Json] | int
    type Tree[T] = T | list[Tree[T]]
    type Later = list[Unknown]  # noqa: F821
    json, tree, later = copy_of((Json, Tree, Later))
    assert json.__name__ == "Json" and json.__value__ == dict[str, json] | int
    (parameter,) = tree.__type_params__
    assert tree.__value__ == parameter | list[tree[parameter]]
    assert typing.get_args(later.__value__)[0].__forward_arg__ == "Unknown"
