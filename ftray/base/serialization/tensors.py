"""Pickles torch tensors with their elements as a buffer, and without the rest of their storage.

Role: shell, a part of the pickler. Torch's own reduction decides how a tensor is rebuilt (class, attributes, flags).
Only the storage in it is replaced, and only for a dense tensor in main memory. Parameters and sparse tensors reduce to
such tensors. As with plain pickle, each tensor loads with a storage of its own.

Rules:
- Torch has no read-only tensors. A large one is loaded as a copy-on-write map of the stored object, any other as a
  copy.
- The pickle needs no name of ftray's: a release without `load_storage` copies the buffer instead.

Rejected: `Tensor.numpy()` (it lacks many dtypes, needs numpy, and makes the user's tensor unresizable); always copying
(several times the cost of the rest of the call); maps for all sizes (a mapped storage cannot grow, and pins its
object).
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pickle import PickleBuffer
from typing import Any, NamedTuple

import torch
from torch._tensor import _rebuild_from_type_v2
from torch._utils import _rebuild_tensor_v2

from ftray.base.pickled_names import PICKLED_AS
from ftray.base.serialization.memory import private_view, view_at
from ftray.base.serialization.reductions import PROTOCOL, Call

BUFFER_BYTES_MIN = 4 << 10
"""Fewer bytes go into the pickle itself."""
MAPPED_BYTES_MIN = 256 << 10

_rebuild_tensor_v3 = getattr(import_module("torch._utils"), "_rebuild_tensor_v3", _rebuild_tensor_v2)
_CARRIERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.complex128}
"""A dtype of each size that torch can copy."""
_COPY = partial(torch.UntypedStorage.from_buffer, dtype=torch.uint8)
_LOAD = Call(getattr, Call(import_module, PICKLED_AS["ftray.base.serialization.pickler"]), "load_storage", _COPY)

Sizes = tuple[int, ...]


def reduce_tensor(tensor: Any, out_of_band: bool) -> Any:
    return reduce_with(tensor, _pickled_storage)


def _pickled_storage(data: memoryview, dtype: Any) -> Call:
    return typed_storage(untyped_storage(data), dtype)


def untyped_storage(data: memoryview) -> Call:
    """Loads as a storage with these bytes."""
    small = data.nbytes < BUFFER_BYTES_MIN
    return Call(_COPY, data.tobytes()) if small else Call(operator.call, _LOAD, PickleBuffer(data))


def typed_storage(storage: Call, dtype: Any) -> Call:
    return Call(partial(torch.TypedStorage, wrap_storage=storage, dtype=dtype, _internal=True))


def reduce_with(tensor: Any, stand_in: Callable[[memoryview, Any], Any]) -> Any:
    """The tensor's reduction, with `stand_in(bytes of its elements, dtype)` in place of a dense storage."""
    return replace_innermost(tensor, partial(_replace_storage, stand_in=stand_in))


def replace_innermost(tensor: Any, replace: Callable[[Any, Any], tuple[Any, ...]]) -> Any:
    """The tensor's reduction, with `replace(function, arguments)` as the step that makes a plain tensor."""
    reduced = tensor.__reduce_ex__(PROTOCOL)
    if type(reduced) is not tuple or len(reduced) != 2 or not hasattr(torch.dtype, "itemsize"):  # torch 2.0
        return reduced
    rebuild, args = reduced
    if rebuild is _rebuild_from_type_v2:
        rebuild, kind, args, state = args
        rebuild, args = replace(rebuild, args)
        return _rebuild_from_type_v2, (rebuild, kind, args, state)
    return replace(rebuild, args)


class Dense(NamedTuple):
    """The arguments from which torch rebuilds a dense tensor."""

    storage: Any
    dtype: Any
    offset: int
    sizes: Sizes
    strides: Sizes
    rest: list[Any]


def dense_parts(rebuild: Any, args: Any) -> Dense | None:
    """The parts of a dense tensor, from its reduction; None if the reduction is not that of a dense tensor."""
    if rebuild is _rebuild_tensor_v2:
        typed, offset, sizes, strides, *rest = args
        return Dense(typed._untyped_storage, typed.dtype, offset, sizes, strides, rest)  # noqa: SLF001 - `untyped` warns
    if rebuild is _rebuild_tensor_v3:  # newer dtypes, whose own pickles torch cannot load
        storage, offset, sizes, strides, *rest = args
        return Dense(storage, rest.pop(2), offset, sizes, strides, rest)
    return None


def with_own_storage(dense: Dense, stand_in: Callable[[memoryview, Any], Any] = _pickled_storage) -> Any:
    """The reduction of a tensor with only its elements. None if they are not in main memory."""
    storage, dtype, offset, sizes, strides, rest = dense
    found = _elements(storage, dtype.itemsize, offset, sizes, strides) if storage.device.type == "cpu" else None
    return None if found is None else (_rebuild_tensor_v2, (stand_in(found[0], dtype), 0, sizes, found[1], *rest))


def _replace_storage(rebuild: Any, args: Any, stand_in: Callable[[memoryview, Any], Any]) -> tuple[Any, Any]:
    dense = dense_parts(rebuild, args)
    return (dense and with_own_storage(dense, stand_in)) or (rebuild, args)


def _elements(
    storage: Any, item_bytes: int, offset: int, sizes: Sizes, strides: Sizes
) -> tuple[memoryview, Sizes] | None:
    """The memory of a tensor's elements, and their strides in it. None if the storage lacks them."""
    if 0 in sizes:
        return memoryview(b""), strides
    span = count = 1
    for size, stride in zip(sizes, strides):
        span += (size - 1) * stride
        count *= size if stride else 1
    if not storage.data_ptr() or (offset + span) * item_bytes > storage.nbytes():
        return None
    if span > count:  # There are gaps. Expanded dimensions stay expanded.
        distinct = [size if stride else 1 for size, stride in zip(sizes, strides)]
        dense = (
            torch.empty(0, dtype=_CARRIERS[item_bytes], device="cpu").set_(storage, offset, distinct, strides).clone()
        )
        strides = tuple(new if old else 0 for old, new in zip(strides, dense.stride()))
        storage = dense.untyped_storage()
        offset = 0
        span = count
    return view_at(storage.data_ptr() + offset * item_bytes, span * item_bytes, storage), strides


def storage_of(buffer: Any) -> Any:
    """A writable storage with the bytes of a buffer, which no write to it changes."""
    view = memoryview(buffer)
    if view.nbytes >= MAPPED_BYTES_MIN and (private := private_view(view)) is not None:
        return torch.frombuffer(private, dtype=torch.uint8).untyped_storage()
    storage = torch.UntypedStorage(view.nbytes, device="cpu")
    view_at(storage.data_ptr(), view.nbytes, storage)[:] = view
    return storage
