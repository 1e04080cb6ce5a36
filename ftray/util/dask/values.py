"""Pickles what a Dask graph holds, for its tasks.

Role: shell. It adds to `pool_values.py`, by which blocks arrive writable:

- A `SerializableLock` excludes only the threads of a process, so it is replaced by a lock of the cluster.
- The open files of h5py and netCDF4 are pickled as `distributed` does it, if that is installed.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

from dask.utils import SerializableLock

from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reductions import SCALARS, WithReducer
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.locks import ClusterLock, local_address
from ftray.util.pool_values import reduce_value

_FILE_MODULES = ("h5py.", "netCDF4.")


def as_sent(value: Any, reducer: Callable[[Any], Any] = reduce_value) -> Any:
    """What to store for a block. A plain array is stored fastest as it is, and its reader calls `writable`."""
    kind = type(value)
    if kind in SCALARS or kind is ObjectRef or (is_ndarray(kind) and not value.dtype.hasobject):
        return value
    return WithReducer(value, reducer)


def reduce_constant(value: Any) -> Any:
    kind = type(value)
    if kind is slice:
        return NotImplemented
    if kind is SerializableLock:
        return ClusterLock, (local_address(), str(value.token))
    is_file = kind.__name__ in ("File", "Group", "Dataset", "Variable") and kind.__module__.startswith(_FILE_MODULES)
    if is_file and find_spec("distributed"):
        from distributed.protocol import deserialize, serialize

        return deserialize, serialize(value, serializers=("dask",), on_error="raise")
    return reduce_value(value)
