"""Hashes a call of a durable actor, so that equal calls have equal digests in any process.

Role: shell, because it runs the `__reduce__` methods of arguments. The pickler and MessagePack, in its deterministic
order, do the walk in C. What they refuse, such as a cycle or a dict with other keys than strings, takes the slower
`digest_of`. A library's object counts by its content (`base/serialization/contents.py`).
"""

from __future__ import annotations

import marshal
import pickle
from collections.abc import Sequence
from io import BytesIO
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType
from typing import Any

import msgspec
from xxhash import xxh3_64, xxh3_64_digest

from ftray.base.inert_pickles import InertUnpickler
from ftray.base.serialization.codec import deserialize, load_ref
from ftray.base.serialization.contents import Run, content_of
from ftray.base.serialization.libraries import reduce_by_content
from ftray.base.serialization.reductions import MARSHAL_VERSION, SCALARS
from ftray.exceptions import SerializationError
from ftray.features.durable.value_digests import NameOf, digest_of
from ftray.owner.shell.objects.refs import ObjectRef

_CODE_BUILDERS = ("cloudpickle.", "ftray.worker.by_value", "ftray.serialization.class_skeletons")
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class _Flattener(pickle.Pickler):
    """Replaces each object with a tuple of its class and its parts. MessagePack itself would leave out the class of a
    dataclass, an enum or a named tuple."""

    def __init__(self, name_of: NameOf) -> None:
        self._file = BytesIO()
        self._buffers: list[PickleBuffer] = []
        super().__init__(self._file, 5, buffer_callback=self._buffers.append)
        self._name_of = name_of

    def flatten(self, value: object) -> object:
        self.dump(value)
        return pickle.loads(self._file.getbuffer(), buffers=[xxh3_64_digest(each.raw()) for each in self._buffers])

    def reducer_override(self, value: Any) -> Any:
        if value is tuple:
            return NotImplemented
        if isinstance(value, type | FunctionType | BuiltinFunctionType | ObjectRef):
            return tuple, ([digest_of(value, self._name_of)],)
        if type(value) is Run:
            hashed = xxh3_64()
            for chunk in value.chunks:
                hashed.update(chunk)
            return tuple, ([hashed.digest()],)
        if (content := content_of(value)) is not None:
            return tuple, ([type(value).__name__, content],)
        _, made_of, state, items, pairs = (*reduce_by_content(value, 5), None, None, None)[:5]
        return tuple, ([type(value).__name__, made_of, state, items and list(items), pairs and dict(pairs)],)


def digest_of_call(label: str, args: Sequence[Any], kwargs: dict[str, Any], name_of: NameOf = bytes) -> bytes:
    """`label` names the method."""
    if not kwargs and SCALARS.issuperset(map(type, args)):
        return xxh3_64_digest(marshal.dumps((label, tuple(args)), MARSHAL_VERSION))
    call: Any = label, args, kwargs
    try:
        encoded = _encode(call)
        marshal.dumps(call)  # It refuses all but built-in types.
    except Exception:
        try:
            call = _Flattener(name_of).flatten(call)
            encoded = _encode(call)
        except Exception:
            return digest_of(call, name_of)
    return xxh3_64_digest(encoded)


class _Data(list[Any]):
    """Stands in for every class and function in a pickle. An instance lists what it was made of."""

    def __new__(cls, /, *args: object, **kwargs: object) -> _Data:
        data = super().__new__(cls)
        data += args, kwargs
        return data

    def __init__(self, /, *args: object, **kwargs: object) -> None:
        pass

    def __setitem__(self, key: Any, value: Any) -> None:
        self.append((key, value))

    __setstate__ = add = list.append
    __hash__ = object.__hash__  # type: ignore[assignment]


class _DataUnpickler(InertUnpickler):
    def find_class(self, module: str, name: str) -> Any:
        if name == load_ref.__name__:
            return lambda object_id, *owner: object_id
        return (lambda *code: _Data) if module.startswith(_CODE_BUILDERS) else _Data


def _load_data(pickled: bytes, buffers: Any = None) -> Any:
    return _DataUnpickler(BytesIO(pickled), buffers=buffers).load()


def digest_of_payload(payload: bytes) -> bytes:
    """Hashes the data in pickled arguments, and runs no user code. The bytes themselves differ between the starts of a
    job, in the owners of references, the ids of classes and the order of sets."""
    try:
        data = payload and deserialize(payload, load=_load_data)
    except SerializationError:
        return xxh3_64_digest(payload)
    return digest_of_call("", (data,), {})
