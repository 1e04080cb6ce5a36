"""Tells `checkpoint_every` which calls need no replay, and whether a replay had the same outcome as its call.

Role: shell, because it runs the `__reduce__` methods of results.

Rejected: hashing a result's pickle (equal values have different pickles in two processes, because of the order of sets
and the identity of strings).
"""

from __future__ import annotations

import dis
import marshal
from collections.abc import Iterable
from hashlib import blake2b
from itertools import pairwise
from pickle import PickleBuffer
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any

from ftray.base.serialization.libraries import reduce_by_content
from ftray.base.serialization.reached_code import closure_values
from ftray.base.serialization.reductions import MARSHAL_VERSION, SCALARS
from ftray.features.durable.pickling.reductions import is_asyncio_primitive
from ftray.owner.shell.objects.refs import ObjectRef

DIGEST_BYTES = 8
_REFLECTION = frozenset(("super", "locals", "vars", "eval", "exec", "_getframe", "currentframe"))


def digest_of(value: Any, with_closures: bool = False) -> bytes:
    """A hash that is the same for equal values in any process. What cannot be taken apart counts by its type alone.

    A function counts by its name, as in the stored digests of results, unless `with_closures` is set.
    """
    try:
        return _digest(value, {}, with_closures)
    except RecursionError:
        return bytes(DIGEST_BYTES)


def _hash(*parts: Any) -> bytes:
    hashed = blake2b(digest_size=DIGEST_BYTES)
    for part in parts:
        hashed.update(part)
    return hashed.digest()


def _digest(value: Any, seen: dict[int, tuple[Any, bytes]], with_closures: bool) -> bytes:
    kind = type(value)
    if kind in SCALARS or (kind in (list, tuple) and SCALARS.issuperset(map(type, value))):
        return _hash(marshal.dumps(value, MARSHAL_VERSION))
    if id(value) not in seen:
        seen[id(value)] = value, b"cycle"
        seen[id(value)] = value, _hash(kind.__name__.encode(), *_parts(value, kind, seen, with_closures))
    return seen[id(value)][1]


def _parts(value: Any, kind: type, seen: dict[int, tuple[Any, bytes]], with_closures: bool) -> list[Any]:
    if kind is list or kind is tuple:
        return [_digest(item, seen, with_closures) for item in value]
    if kind is dict or isinstance(value, set | frozenset):
        return sorted(_digest(item, seen, with_closures) for item in (value.items() if kind is dict else value))
    if kind is PickleBuffer:
        return [value.raw()]
    if kind is bytearray or kind is memoryview:
        return [bytes(value)]
    if with_closures and kind is FunctionType:
        return [_digest(_traits_of(value), seen, with_closures)]
    if isinstance(value, type | FunctionType | BuiltinFunctionType):
        return [value.__name__.encode()]
    if issubclass(kind, ObjectRef):  # reducing it would pin its object
        return [value.binary()]
    try:
        reduced = _reduce(value)
        if not isinstance(reduced, str):
            _, args, state, items, pairs = (*reduced, None, None, None)[:5]
            reduced = args, state, list(items or ()), dict(pairs or ())
    except Exception:
        return []
    return [_digest(reduced, seen, with_closures)]


def _reduce(value: Any) -> Any:
    if is_asyncio_primitive(type(value)):
        from ftray.features.durable.pickling.asyncio_primitives import without_tasks

        return without_tasks(value)
    return reduce_by_content(value, 5)


def _traits_of(function: FunctionType) -> list[object]:
    """Returns the traits that tell a function from others. Only a lambda counts by its code, so a named function may be
    corrected."""
    code = function.__code__
    traits: list[object] = [function.__module__, code.co_qualname, function.__defaults__, function.__kwdefaults__]
    if code.co_name == "<lambda>":
        traits += [code.co_code, code.co_names, [each for each in code.co_consts if type(each) is not CodeType]]
    return traits + closure_values(function)


class Readers:
    """Recognises calls that cannot change the instance, such as one that returns a count and the process id.

    The proof is in the bytecode: the method uses `self` only to read attributes, and these hold immutable scalars.
    """

    def __init__(self) -> None:
        self._read: dict[Any, tuple[str, ...] | None] = {}

    def only_reads(self, method: Any, instance: Any) -> tuple[str, ...] | None:
        """Returns the attributes that the call reads, or None if it may do more than read them."""
        function = getattr(method, "__func__", None)
        if type(function) is not FunctionType or method.__self__ is not instance:
            return None
        code = function.__code__
        if code not in self._read:
            self._read[code] = _attributes_read(function)
        names = self._read[code]
        if names is None:
            return None
        attributes = getattr(instance, "__dict__", {})
        return names if all(name in attributes and type(attributes[name]) in SCALARS for name in names) else None


def digest_of_attributes(instance: Any, names: Iterable[str]) -> bytes:
    return digest_of([vars(instance).get(name) for name in names])


def _attributes_read(function: FunctionType) -> tuple[str, ...] | None:
    """Returns the attributes that a function reads from its first argument, or None if it uses that argument
    otherwise."""
    code = function.__code__
    if not code.co_argcount or code.co_varnames[0] in code.co_cellvars or not _REFLECTION.isdisjoint(code.co_names):
        return None
    own = code.co_varnames[0]
    steps = list(dis.get_instructions(code))
    names = []
    for step, following in pairwise(steps):
        used = step.argval if type(step.argval) is tuple else (step.argval,)
        if step.opcode in dis.haslocal and own in used:
            if "LOAD_FAST" not in step.opname or own in used[:-1] or following.opname != "LOAD_ATTR":
                return None
            names.append(following.argval)
    return tuple(names)
