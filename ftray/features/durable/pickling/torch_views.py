"""Reduces the torch tensors of a state, so that those that share memory still do, and gradients are kept.

Role: shell, a part of the state's pickler. Torch's own reduction decides how a tensor is rebuilt, as in `tensors.py`.
Its innermost step, which makes a dense tensor of a storage, goes through `memory_table.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch._utils import _rebuild_tensor_v2

from ftray.base.serialization.reductions import Call
from ftray.base.serialization.tensors import (
    Dense,
    dense_parts,
    replace_innermost,
    typed_storage,
    untyped_storage,
    with_own_storage,
)
from ftray.features.durable.pickling.memory_table import Block, Loss, MemoryTable, View
from ftray.features.durable.pickling.reductions import Reduced, followed_by, method


class _Tensor(View):
    __slots__ = ("_dense",)

    def __init__(self, tensor: Any, dense: Dense) -> None:
        item_bytes = dense.dtype.itemsize
        address = dense.storage.data_ptr() + dense.offset * item_bytes
        strides = tuple([each * item_bytes for each in dense.strides])
        View.__init__(self, tensor, address, dense.sizes, strides, item_bytes, True)
        self._dense = dense

    def alone(self) -> Any:
        return Reduced(with_own_storage(self._dense))

    def within(self, block: Block, offset: int) -> tuple[Any, ...]:
        dense = self._dense
        if "torch" not in block.forms:
            if block.data is not None:
                block.forms["torch"] = untyped_storage(block.data)
            else:
                flat = Call(partial(torch.frombuffer, dtype=torch.uint8), block.buffer)
                block.forms["torch"] = method(flat, "untyped_storage")
        storage = typed_storage(block.forms["torch"], dense.dtype)
        return _rebuild_tensor_v2, (storage, offset // self.item_bytes, dense.sizes, dense.strides, *dense.rest)


class Reducers:
    """The reducers for tensors."""

    def __init__(self, table: MemoryTable) -> None:
        self._table = table

    def reducer_for(self, kind: type) -> Callable[[Any], Any] | None:
        return self._reduce if issubclass(kind, torch.Tensor) else None

    def _reduce(self, tensor: Any) -> Any:
        reduced = replace_innermost(tensor, partial(self._through_table, tensor))
        if type(reduced) is not tuple or len(reduced) != 2:
            return reduced
        if tensor.is_leaf and tensor.grad is not None:
            return followed_by(reduced, tensor, [Call(setattr, tensor, "grad", tensor.grad)])
        return reduced

    def _through_table(self, tensor: Any, rebuild: Any, args: Any) -> tuple[Any, ...]:
        dense = dense_parts(rebuild, args)
        if dense is None:
            return rebuild, args
        storage = dense.storage
        if storage.device.type != "cpu":
            self._note_device(tensor, storage)
            return rebuild, args
        view = _Tensor(tensor, dense)
        if view.start < view.end and not (storage.data_ptr() and view.end <= storage.data_ptr() + storage.nbytes()):
            return rebuild, args  # The storage lacks the elements.
        if view.address % view.item_bytes:  # It has no place in a storage that others share.
            self._table.add_fixed(view)
            return tuple(with_own_storage(dense))
        return self._table.add(view)

    def _note_device(self, tensor: Any, storage: Any) -> None:
        if storage.data_ptr():
            first = self._table.stand_ins.setdefault((storage.device, storage.data_ptr()), tensor)
            if first is not tensor:
                text = (
                    "shares device memory with {}, but after a restart each has its own. Keep one of them, and derive "
                    "the other where it is needed or in `__setstate__`."
                )
                self._table.losses.append(Loss(tensor, text, first))
