"""Pickles the values that pools, executors and joblib exchange with cluster workers.

Role: shell, on both sides. Programs written for the standard library expect more of a value than tasks get:

- An array is its receiver's own, and writable. A stored one is mapped copy-on-write, and any other is copied.
- A Manager's proxy, shared memory and a `numpy.memmap` work on the sender's machine. On another machine the first two
  fail to load, and a memmap is a copy that refuses writes.
- What only a child process can inherit, such as a lock of `multiprocessing`, is refused.

All of this is written into the pickle, so the code that reads objects is the same as for tasks.
"""

from __future__ import annotations

import copyreg
import mmap
import os
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

from ftray.base import system
from ftray.base.serialization.codec import SMALL_ITEMS_MAX, deserialize, serialize
from ftray.base.serialization.pickler import is_ndarray, reduce_array
from ftray.base.serialization.reductions import SCALARS, Call, WithReducer
from ftray.exceptions import SerializationError
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.owner.shell.objects.refs import ObjectRef

MAPPED_BYTES_MIN = 64 * 1024
"""A smaller array is quicker to copy than to map."""
_INHERITED_ONLY = frozenset(f"multiprocessing.{name}" for name in ("synchronize", "queues", "sharedctypes"))
_LOCAL_HOSTS = ("", "localhost", "127.0.0.1", "0.0.0.0", "::1")
_REMEDY = "Use an actor or `ftray.util.queue.Queue` instead, or return the data as a result"

Packed = bytes | ObjectRef[Any]


class MachineBoundError(SerializationError):
    """An object works only in the processes or on the machine of its program."""


def sent(value: Any, left_out: tuple[tuple[str, str], ...] = ()) -> Any:
    """Returns what to pickle in place of a value. It loads as that value, whose functions lack the globals in
    `left_out`."""
    return value if _has_only_scalars(value, 2) else WithReducer(value, reduce_value, left_out)


def _has_only_scalars(value: Any, depth: int) -> bool:
    """Recognises the values for which the codec has a quicker pickler."""
    kind = type(value)
    if kind is dict and SCALARS.issuperset(map(type, value)):
        value = value.values()
    elif kind is not list and kind is not tuple:
        return kind in SCALARS
    if SCALARS.issuperset(map(type, value)):
        return True
    return depth > 1 and len(value) <= SMALL_ITEMS_MAX and all(_has_only_scalars(each, depth - 1) for each in value)


def pack(core: Core, value: Any, what: str, left_out: tuple[tuple[str, str], ...] = ()) -> Packed:
    """Pickles a value as it is now. It becomes an object if it is large, or holds references that must be counted."""
    pickled = serialize(sent(value, left_out), what)
    if pickled.refs or pickled.size > core.runtime.config.inline_bytes_max:
        return ObjectRef(core.objects.put(pickled), core.objects)
    return pickled.to_bytes()


def unpack(packed: Packed) -> Any:
    return deserialize(packed) if isinstance(packed, bytes) else get_core().objects.get_one(packed, None)


def load_function(pickled: bytes) -> Callable[..., Any]:
    """In a worker: unpickles the function of a call."""
    function: Callable[..., Any] = deserialize(pickled)
    get_core().functions.versions.on_loaded(function, pickled)
    return function


def reduce_value(value: Any) -> Any:
    reducer = _reducer_for(type(value))  # type: ignore[arg-type]
    return NotImplemented if reducer is None else reducer(value)


@lru_cache(maxsize=256)
def _reducer_for(kind: type) -> Callable[[Any], Any] | None:
    if is_ndarray(kind):
        return _reduce_array
    if kind is getattr(sys.modules.get("numpy"), "memmap", None):
        from ftray.util.pool_memmaps import reduce_memmap

        return partial(reduce_memmap, this_machine)
    for base in kind.__mro__:
        if base.__module__ in _INHERITED_ONLY:
            return _refuse
        if reducer := _REDUCERS.get(f"{base.__module__}.{base.__name__}"):
            return reducer
    return None


# --- arrays -----------------------------------------------------------------------------------------------------------


def _reduce_array(array: Any) -> Any:
    parts = reduce_array(array if array.flags.forc else array.copy())
    return (writable, (Call(parts[0], *parts[1]),)) if len(parts) == 2 else parts  # Others load as copies anyway.


def writable(value: Any) -> Any:
    """Returns a read-only array as a writable one that shares no write, and any other value as it is."""
    if not is_ndarray(type(value)) or value.flags.writeable:
        return value
    base = value
    while is_ndarray(type(base)):
        base = base.base
    if type(base) is memoryview and base.nbytes == value.nbytes >= MAPPED_BYTES_MIN and value.flags.forc:
        from ftray.base.serialization.memory import private_view  # few programs need `ctypes`

        if (view := private_view(base)) is not None:
            return type(value)(value.shape, value.dtype, view, 0, value.strides)
    return value.copy("K")


# --- objects of multiprocessing ---------------------------------------------------------------------------------------


def this_machine() -> str:
    """The host's name and the id of its boot."""
    return f"{system.hostname()} {(system.read_kernel_file('/proc/sys/kernel/random/boot_id') or '').strip()}"


def _refuse(value: Any) -> Any:
    raise MachineBoundError(
        f"a {type(value).__name__} of multiprocessing cannot be sent to a worker of the cluster, because only child "
        f"processes of the program can share it. {_REMEDY}"
    )


def _reduce_ctypes(value: Any) -> Any:
    """`RawValue` and `RawArray` are ordinary objects of ctypes with an attribute that holds their memory."""
    return _refuse(value) if "_wrapper" in getattr(value, "__dict__", ()) else NotImplemented


def _load_on(machine: str, what: str, load: Callable[..., Any], *args: Any) -> Any:
    if machine != this_machine():
        raise MachineBoundError(
            f"{what} works only on the machine {machine.partition(' ')[0]}, but was sent to another one, "
            f"{system.hostname()}. {_REMEDY}"
        )
    return load(*args)


def _reduce_proxy(proxy: Any) -> Any:
    """Adds the Manager's key, which a child process would have inherited."""
    rebuild, (make, token, serializer, options) = proxy.__reduce__()
    args = make, token, serializer, {**options, "authkey": bytes(proxy._authkey)}  # noqa: SLF001
    if isinstance(token.address, tuple) and token.address[0] not in _LOCAL_HOSTS:
        return rebuild, args
    return _load_on, (this_machine(), f"the {token.typeid} of a multiprocessing.Manager", rebuild, *args)


def _reduce_shared_memory(memory: Any) -> Any:
    return _load_on, (this_machine(), f"the SharedMemory {memory.name!r}", _attach, type(memory), f"/{memory.name}")


def _attach(kind: Any, name: str) -> Any:
    """Bypasses the constructor, after which this process's resource tracker would delete the memory at its exit."""
    memory = kind.__new__(kind)
    fd = sys.modules["_posixshmem"].shm_open(name, os.O_RDWR)
    mapped = mmap.mmap(fd, os.fstat(fd).st_size)
    vars(memory).update(_name=name, _fd=fd, _mmap=mapped, _size=len(mapped), _buf=memoryview(mapped), _track=False)
    return memory


def _reduce_by_attributes(value: Any) -> Any:
    return copyreg.__newobj__, (type(value),), vars(value)  # type: ignore[attr-defined]


_REDUCERS: dict[str, Callable[[Any], Any]] = {
    "multiprocessing.managers.BaseProxy": _reduce_proxy,
    "multiprocessing.shared_memory.SharedMemory": _reduce_shared_memory,
    "multiprocessing.shared_memory.ShareableList": _reduce_by_attributes,
    "multiprocessing.connection.Connection": _refuse,
    "_ctypes._CData": _reduce_ctypes,
}
