"""Finds the variables that a function or an actor's class can reach, and reduces their values to digests.

Role: reads objects, and never calls their methods. Two snapshots show which globals, class attributes and closures
have changed. Large values are read only in part, so a change may be missed, but none is invented.
"""

from __future__ import annotations

import itertools
import random
import sys
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from ftray.base.origins import namespace_of
from ftray.base.serialization import content_digests
from ftray.base.serialization.reached_code import Reach, UserCode, Variable
from ftray.chaos.evidence.own_code import is_users, is_users_module
from ftray.util.durable_dict import DurableDict

WORK_MAX = 4_096
"""The most work for one variable, in the units of `content_digests.py`."""
ENTRIES_MAX = 125
BUFFER_BYTES_MAX = 1 << 20
_CODE = (FunctionType, type, ModuleType, staticmethod, classmethod, property)
_RANDOM_NAMES = frozenset(
    ("random", "default_rng", "secrets", "urandom", "uuid1", "uuid4", "rand", "randn", "randperm")
)


def digest(value: object) -> int:
    """Equal for equal values, within one process."""
    return hash(content_digests.digest_of(value, _content_of, WORK_MAX, is_sample=True)[0])


def _content_of(value: Any) -> object:
    """An object of a library counts only by its type."""
    kind = type(value)
    if issubclass(kind, DurableDict):  # Its own methods would mark the entries as touched.
        entries = namespace_of(value)["_entries"].by_key
        return len(entries), [(entry.key, entry.value) for entry in itertools.islice(entries.values(), ENTRIES_MAX)]
    if kind.__module__ == "numpy":  # a scalar, or a subclass of the array
        with suppress(TypeError, ValueError), memoryview(value) as view:
            return view.tobytes() if view.nbytes <= BUFFER_BYTES_MAX else view.nbytes
    return namespace_of(value) if _Program().has_class(kind) or kind is SimpleNamespace else None


def instance_digest(instance: object) -> int:
    return digest(namespace_of(instance))


class _Program(UserCode):
    def has_function(self, function: FunctionType) -> bool:
        return is_users(function.__code__.co_filename)

    def has_module(self, name: str) -> bool:
        return name == "__main__" or is_users_module(sys.modules.get(name))


class Snapshot:
    """Digests of the variables that `root` can reach. `root` is a function, an object that wraps one, or a class."""

    def __init__(self, root: object) -> None:
        wrapped = [each for each in list(namespace_of(root).values()) if type(each) is FunctionType]
        reach = Reach(_Program(), [root, *wrapped])
        spaces = {id(function.__globals__) for function in reach.functions}
        self.digests: dict[tuple[str, ...], tuple[str, object]] = {}
        """The label and the digest of each variable."""
        self.draws_random = not _RANDOM_NAMES.isdisjoint(reach.names)
        for key, variable in reach.variables.items():
            value = variable.value
            if type(value) in (MethodType, BuiltinFunctionType):  # as after `from random import choice`
                self.draws_random |= isinstance(value.__self__, random.Random)
            elif not issubclass(type(value), _CODE) and not (variable.owner is not object and "ftray" in variable.name):
                self.digests[key] = _label(variable, id(variable.space) in spaces), digest(value)

    def changed_since(self, before: Snapshot) -> list[str]:
        return list(dict.fromkeys(each[0] for key, each in self.digests.items() if before.digests.get(key) != each))


def _label(variable: Variable, is_global_of_code: bool) -> str:
    if variable.kind == "default":
        return f"a default argument of {variable.scope.rpartition('.')[2]}"
    if variable.kind == "closure variable":
        return variable.name
    return str(variable) if is_global_of_code else f"{variable.scope}.{variable.name}"
