"""ftray's pickler, under Ray's module path (`ray.cloudpickle`).

It writes plain pickles, which `pickle.loads` reads wherever ftray is installed. Functions and classes of the main
program are pickled by value, those of modules by name unless `register_pickle_by_value(module)` is called. The same
holds for tasks and actors. Other names come from cloudpickle.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from pickle import PickleBuffer, load, loads
from typing import IO, Any

import cloudpickle as _cloudpickle
from cloudpickle import register_pickle_by_value, unregister_pickle_by_value

from ftray.base.serialization import pickler as _pickler

__all__ = [
    "CloudPickler", "Pickler", "dump", "dumps", "load", "loads", "register_pickle_by_value",
    "unregister_pickle_by_value",
]  # fmt: skip


class Pickler(_pickler.Pickler):
    """ftray's pickler with the arguments of `pickle.Pickler`. The protocol is always 5, as in `dump`."""

    def __init__(
        self, file: Any, protocol: int | None = None, buffer_callback: Callable[[PickleBuffer], Any] | None = None
    ) -> None:
        super().__init__(file, protocol if callable(protocol) else buffer_callback)  # once the second argument


CloudPickler = Pickler


def dump(
    obj: Any, file: IO[bytes], protocol: int | None = None, buffer_callback: Callable[[PickleBuffer], Any] | None = None
) -> None:
    """Writes the pickle of `obj` to a file. The protocol is always 5, which every supported Python reads.

    `buffer_callback` is as for `pickle.dump`.
    """
    Pickler(file, protocol, buffer_callback).dump(obj)


def dumps(obj: Any, protocol: int | None = None, buffer_callback: Callable[[PickleBuffer], Any] | None = None) -> bytes:
    """Returns the pickle of `obj`. Raises the raw pickling error; `ftray.put` names the part at fault.

    The other arguments are those of `dump`.
    """
    file = io.BytesIO()
    dump(obj, file, protocol, buffer_callback)
    return file.getvalue()


def __getattr__(name: str) -> Any:
    return getattr(_cloudpickle, name)
