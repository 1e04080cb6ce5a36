"""Serialises values: chooses the pickler, keeps buffers out of band, and collects contained references.

Role: pickling shell of a process; no sockets, no locks. The first byte distinguishes the two packed forms:

    0x80            a plain pickle (this is pickle's own PROTO opcode)
    0x01            u8 1, u8 cached, u16 0, u32 n, u64 pickle_len, n x u64 buffer_len, pickle, then the buffers, each
                    starting at a multiple of 64 bytes from the payload's start (little endian; gaps are zero)

In both forms the pickle may end with a trailer of package versions (`package_versions.py`).

A call's arguments are one value: a tuple (positional only), a list `[args, kwargs]`, or no bytes if there are none.

Rules:
- Plain scalars, small containers of them, and numeric numpy arrays use the C pickler: they hold no references and
  nothing to pickle by value. Everything else uses `ValuePickler`, which extends cloudpickle with out-of-band buffers,
  exceptions rebuilt without their `__init__`, and reference capture.
- References report themselves: `ObjectRef.__reduce__` calls `note_ref`, which says whether ftray is serialising (the
  reference is *contained*, and the protocol notifies its owner) or other code is (*out of band*, pinned).
- Buffers alias the user's memory until `write_into` or `to_bytes`: write before returning to user code.
- Arrays load read-only at any size, so that code which works in a test works on large data too.
- Buffers load at multiples of 64 bytes, as vectorised and zero-copy readers expect. The store's memory is aligned; a
  payload that arrived as bytes is copied once.
- numpy is never imported here; it is recognised once the user imports it.

Rejected: trying the C pickler first and cloudpickle on failure (it pickles `__main__` by reference, which fails only in
the reader); MessagePack for plain values (no tuples, a second format, and no faster); scanning values for references
before pickling (twice the work, and it can't see into `__reduce__`).
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Iterable, Sequence
from io import BytesIO
from pickle import PickleBuffer, dumps, loads
from struct import Struct
from typing import Any, ClassVar, SupportsIndex

import msgspec

from ftray.base.ids import content_hash
from ftray.base.pickled_names import stable_name
from ftray.base.serialization.arrays import aligned
from ftray.base.serialization.diagnostics import explain, text_of
from ftray.base.serialization.instructions import modules_imported_by
from ftray.base.serialization.package_versions import describe_differences, trailer_for, with_imports
from ftray.base.serialization.pickler import (
    States,
    ValuePickler,
    context,
    is_ndarray,
    load_ref,
    loading_refs,
    note_ref,
    reduce_array,
    registered,
    set_default_ref_loader,
)
from ftray.base.serialization.reached_code import Reach, SentCode
from ftray.base.serialization.reductions import PROTOCOL, WithReducer
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import FtrayError, SerializationError

POP = b"0"
"""The pickle opcode that discards the top of the stack."""
NONE_PICKLED = b"\x80\x05N."
PACKED = 0x01
PLAIN = 0x80
CACHED_AT = 1
"""The position of `Serialized.is_cached` in the form `PACKED`."""
ALIGNMENT_BYTES = 64
HUGE_BYTES = 64 * 1024
"""Chunks of at least this size use `write_huge`."""
LARGE_BYTES = 64 * 1024
"""Top-level bytes of at least this size are written straight to the target, not into the pickle first."""
ARRAY_PICKLES_MAX = 1_024
SMALL_ITEMS_MAX = 16
"""Containers up to this length are checked for plain contents. Above it, the general pickler costs little more."""

_HEAD = Struct("<BBHIQ")
_HEAD_OF_ONE = Struct(f"{_HEAD.format}Q")
"""The head with the length of a single buffer."""
_SCALARS = frozenset((type(None), bool, int, float, str))
_PLAIN = _SCALARS | {bytes}
_CONTAINERS = frozenset((tuple, list, dict))
_BYTES_LIKE = frozenset((bytes, bytearray))
_NUMBER_KINDS = frozenset("biufc")
_NUMPY_BYTES_MIN = 64
"""A shorter plain pickle cannot contain a numpy value."""
_NUMPY_SCAN_BYTES = 1024

__all__ = ["load_ref", "loading_refs", "note_ref", "set_default_ref_loader"]
"""Re-exported names."""


class Serialized(msgspec.Struct, eq=False, gc=False):
    """A value ready to be written. `refs` are the distinct references inside, in order of appearance."""

    inband: bytes
    """The pickle."""
    buffers: Sequence[memoryview]
    refs: Sequence[Any]
    size: int
    """Bytes when packed."""
    states: States | None = None
    """What a second pickle of the value needs, if `serialize` was asked for it."""
    is_cached: ClassVar[bool] = False
    """Whether readers keep the deserialised value."""
    has_code: ClassVar[bool] = False
    """Whether `serialize` has pickled a function or class by value."""

    def write_into(
        self, target: memoryview, write_huge: Callable[[int, bytes | memoryview], None] | None = None
    ) -> None:
        """Writes the packed form into the first `size` bytes of a writable memoryview of bytes.

        If given, `write_huge(position, data)` is called instead for chunks of at least `HUGE_BYTES`.
        """
        position = 0
        for chunk in self.chunks():
            end = position + len(chunk)
            if write_huge is not None and end - position >= HUGE_BYTES:
                write_huge(position, chunk)
            else:
                target[position:end] = chunk
            position = end

    def to_bytes(self) -> bytes:
        """The packed form; without buffers the pickle itself, not a copy."""
        return b"".join(self.chunks()) if self.buffers else self.inband

    def chunks(self) -> list[bytes | memoryview]:
        """The packed form as chunks, without copying."""
        inband = self.inband
        if not self.buffers:
            return [inband]
        if len(self.buffers) == 1:  # An array, of which a shuffle has thousands.
            (buffer,) = self.buffers
            head = _HEAD_OF_ONE.pack(PACKED, self.is_cached, 0, 1, len(inband), buffer.nbytes)
            return [head, inband, bytes(-(_HEAD_OF_ONE.size + len(inband)) % ALIGNMENT_BYTES), buffer]
        lengths = [buffer.nbytes for buffer in self.buffers]
        chunks: list[bytes | memoryview] = [_HEAD.pack(PACKED, self.is_cached, 0, len(lengths), len(inband))]
        chunks += [Struct(f"<{len(lengths)}Q").pack(*lengths), inband]
        position = _HEAD.size + 8 * len(lengths) + len(inband)
        for buffer, length in zip(self.buffers, lengths):
            gap = -position % ALIGNMENT_BYTES
            chunks += [bytes(gap), buffer]
            position += gap + length
        return chunks


def with_buffers(inband: bytes, pickle_buffers: list[PickleBuffer], refs: Sequence[Any]) -> Serialized:
    if not pickle_buffers:
        return Serialized(inband, (), refs, len(inband))
    buffers = [buffer.raw() for buffer in pickle_buffers]
    size = _HEAD.size + 8 * len(buffers) + len(inband)
    for buffer in buffers:
        size += -size % ALIGNMENT_BYTES + buffer.nbytes
    return Serialized(inband, buffers, refs, size)


class _SerializedWithCode(Serialized):
    has_code = True


class _CachedSerialized(Serialized):
    is_cached = True


def as_cached(value: Serialized) -> Serialized:
    """Marks a value for the caches of its readers.

    An extra buffer, which the pickle does not use, selects the form that has a header. Its text makes a small argument
    travel with the address of its owner, as one with references does.
    """
    packed = with_buffers(value.inband, [*map(PickleBuffer, value.buffers), PickleBuffer(b"ftray")], value.refs)
    return _CachedSerialized(packed.inband, packed.buffers, packed.refs, packed.size)


# --- pickling -------------------------------------------------------------------------------------------------------


def _finish(file: BytesIO, pickler: ValuePickler) -> bytes:
    """The pickle that has been written, with its trailer."""
    if pickler.modules:
        file.write(trailer_for(*pickler.modules))
    return file.getvalue()


def dump_inband(value: Any, using: tuple[BytesIO, ValuePickler] | None = None) -> bytes:
    """Pickles a value with its buffers in band and its references out of band. `using` is a special pickler with its
    file. Propagates pickling errors."""
    outer, context.refs = context.refs, None
    try:
        file, pickler = using or ((new := BytesIO()), ValuePickler(new))
        pickler.dump(value)
        return _finish(file, pickler)
    finally:
        context.refs = outer


class _CountingSink:
    """A file that only counts, for finding out what can't be pickled."""

    __slots__ = ("written",)

    def __init__(self) -> None:
        self.written = 0

    def write(self, data: Any) -> int:
        self.written += len(data)
        return len(data)


def attempt(value: Any) -> tuple[Exception | None, int]:
    """The error from pickling a value, or None; and the number of bytes produced."""
    outer, context.refs = context.refs, {}
    file = _CountingSink()
    try:
        ValuePickler(file, buffer_callback=lambda buffer: None).dump(value)
        return None, file.written
    except Exception as error:
        return error, file.written
    finally:
        context.refs = outer


# --- values ---------------------------------------------------------------------------------------------------------

_ndarray: type | None = None
_numpy_scalars: set[type] = set()
_numpy_trailer = b""
_array_reducers: dict[type, Callable[[Any], Any]] = {}
_array_pickles: dict[tuple[Any, ...], tuple[bytes, int]] = {}
"""The pickle and the packed size of each array layout."""


def _cache_numpy_types(kind: type) -> None:
    """Caches numpy's array and scalar types. Called for a type from the numpy module."""
    global _ndarray, _numpy_trailer
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return
    _numpy_trailer = trailer_for("numpy")
    if is_ndarray(kind):
        _array_reducers[kind] = reduce_array
        _ndarray = kind
    elif issubclass(kind, numpy.number) or kind is numpy.bool_:
        _numpy_scalars.add(kind)


def is_plain(value: Any, kind: type, depth: int = 2) -> bool:
    """Whether the C pickler is equivalent to ours for this value. Inspects a bounded part of it."""
    if kind in _PLAIN:
        return True
    if kind is tuple or kind is list:
        items: Any = value
    elif kind is dict:
        if len(value) > SMALL_ITEMS_MAX or not _PLAIN.issuperset(map(type, value)):
            return False
        items = value.values()
    elif kind in _numpy_scalars:
        return kind not in registered
    elif kind is _ndarray:
        flags = value.flags
        return (
            value.dtype.kind in _NUMBER_KINDS and (flags.c_contiguous or flags.f_contiguous) and kind not in registered
        )
    elif kind.__module__ == "numpy":
        _cache_numpy_types(kind)
        return (kind is _ndarray or kind in _numpy_scalars) and is_plain(value, kind)
    else:
        return False
    if len(items) > SMALL_ITEMS_MAX:
        return False
    if _PLAIN.issuperset(map(type, items)):
        return True
    return depth > 1 and all(is_plain(item, type(item), depth - 1) for item in items)


class _OutOfBand:
    """Wraps large top-level bytes so that they become a buffer, and load as their original type."""

    __slots__ = ("value",)

    def __init__(self, value: bytes | bytearray) -> None:
        self.value = value

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        return type(self.value), (PickleBuffer(self.value),)


def _serialize_plain(value: Any, may_hold_arrays: bool = False) -> Serialized:
    buffers: list[PickleBuffer] = []
    if may_hold_arrays:
        file = BytesIO()
        pickler = pickle.Pickler(file, PROTOCOL, buffer_callback=buffers.append)
        pickler.dispatch_table = _array_reducers
        pickler.dump(value)
        inband = file.getvalue()
    else:
        inband = dumps(value, PROTOCOL, buffer_callback=buffers.append)
    if _numpy_trailer and _NUMPY_BYTES_MIN <= len(inband) < LARGE_BYTES:  # A large pickle is not worth copying.
        if buffers or inband.find(b"numpy", 0, _NUMPY_SCAN_BYTES) > 0:
            inband += _numpy_trailer
    return with_buffers(inband, buffers, ()) if buffers else Serialized(inband, (), (), len(inband))


def _serialize_array(value: Any) -> Serialized:
    """A plain array. Its data is outside of its pickle, which is therefore the same for all arrays of its layout."""
    dtype = value.dtype
    flags = value.flags
    if not flags.c_contiguous or dtype.metadata is not None or not value.size:
        return _serialize_plain(value)
    layout = dtype.char, dtype.byteorder, value.shape, flags.writeable
    known = _array_pickles.get(layout)
    if known is not None:
        return Serialized(known[0], [PickleBuffer(value).raw()], (), known[1])
    made = _serialize_plain(value)
    if len(made.buffers) == 1:
        if len(_array_pickles) >= ARRAY_PICKLES_MAX:
            _array_pickles.clear()
        _array_pickles[layout] = made.inband, made.size
    return made


def _serialize_general(value: Any, states: States | None = None) -> Serialized:
    buffers: list[PickleBuffer] = []
    file = BytesIO()
    refs: dict[Any, None] = {}
    outer, context.refs = context.refs, refs
    try:
        pickler = ValuePickler(file, buffers.append)
        pickler.states = states
        pickler.dump(value)
    finally:
        context.refs = outer
    made = with_buffers(_finish(file, pickler), buffers, list(refs) if refs else ())
    made.states = states
    return _SerializedWithCode(made.inband, made.buffers, made.refs, made.size, states) if pickler.has_code else made


def serialize(value: Any, what: str = "value", may_be_compared: bool = False) -> Serialized:
    """Pickles a value. `what` names it in errors ("return value", "actor state").

    Raises SerializationError, with the path to the part that can't be pickled.
    """
    kind = type(value)
    try:
        if kind in _SCALARS or (kind is bytes and len(value) < LARGE_BYTES):
            inband = dumps(value, PROTOCOL)
            return Serialized(inband, (), (), len(inband))
        if kind in _BYTES_LIKE and len(value) >= LARGE_BYTES:
            return _serialize_plain(_OutOfBand(value))
        if is_plain(value, kind):
            if kind is _ndarray:
                return _serialize_array(value)
            if _ndarray is None or kind not in _CONTAINERS:
                return _serialize_plain(value)
            items = value.values() if kind is dict else value
            return _serialize_plain(value, may_hold_arrays=not _PLAIN.issuperset(map(type, items)))
        return _serialize_general(value, {} if may_be_compared else None)
    except FtrayError, MemoryError:
        raise
    except Exception as error:
        if raised_by_handler(error):
            raise
        raise explain([(what, value)], error, attempt) from error


@stable_name
def deserialize(
    payload: bytes | bytearray | memoryview, on_ref: Callable[..., Any] | None = None, load: Callable[..., Any] = loads
) -> Any:
    """The value of a packed payload. Buffers in it are read-only views: of a memoryview itself, else of an aligned
    copy.

    `on_ref` creates each contained reference from its fields. Without it, the loader of the enclosing `loading_refs` is
    used, or the default one. `load` unpickles, like `pickle.loads`. Raises SerializationError if the value can't be
    rebuilt (missing module, failing constructor, damaged payload). ftray's own errors, such as the reference loader's,
    propagate.
    """
    if on_ref is not None:
        with loading_refs(on_ref):
            return deserialize(payload, load=load)
    try:
        if payload[0] == PLAIN:
            return load(payload)
        return _load_packed(payload, load)
    except FtrayError, MemoryError:
        raise
    except Exception as error:
        if raised_by_handler(error):
            raise
        text = text_of(error)
        if isinstance(error, AttributeError) and "__main__'" in text:
            remedy = "It refers to a name in the main program: move that definition into a module."
        else:
            remedy = "If a module is missing, install it on this node, or send it with `runtime_env`."
        if differences := describe_differences(_pickle_in(payload)):
            remedy = f"{differences} {remedy}"
        raise SerializationError(
            f"a value of {len(payload)} bytes can't be read back: {type(error).__name__}: {text}. {remedy}"
        ) from error


def _pickle_in(payload: bytes | bytearray | memoryview) -> bytes | bytearray | memoryview:
    """The pickle of a payload that may be damaged."""
    if len(payload) < _HEAD.size or payload[0] != PACKED:
        return payload
    *_, count, length = _HEAD.unpack_from(payload)
    return memoryview(payload)[_HEAD.size + 8 * count :][:length]


def _load_packed(payload: bytes | bytearray | memoryview, load: Callable[..., Any]) -> Any:
    view = payload.toreadonly() if isinstance(payload, memoryview) else aligned(payload)
    tag, _, _, count, length = _HEAD.unpack_from(view)
    if tag != PACKED:
        raise pickle.UnpicklingError(f"unknown format {tag:#x}")
    position = _HEAD.size + 8 * count
    if position + length > len(view):
        raise pickle.UnpicklingError("truncated")
    lengths = Struct(f"<{count}Q").unpack_from(view, _HEAD.size)
    inband = view[position : position + length]
    position += length
    buffers = []
    for length in lengths:
        position += -position % ALIGNMENT_BYTES
        if position + length > len(view):
            raise pickle.UnpicklingError("truncated")
        buffers.append(view[position : position + length])
        position += length
    return load(inband, buffers=buffers)


# --- arguments ------------------------------------------------------------------------------------------------------


class ArgsPayload(msgspec.Struct, eq=False, gc=False):
    """The arguments of a call. `deps` are the references among them, by position (from 0) or keyword."""

    deps: Sequence[tuple[int | str, Any]]
    payload: Serialized
    large: Sequence[tuple[int | str, Serialized]] = ()
    """Arguments too large for the payload, which has None in their place."""


MEMO_COPIES_MAX = 32
EMPTY_ARGS = ArgsPayload((), Serialized(b"", (), (), 0))
"""A call without arguments: no bytes."""


def serialize_args(
    args: tuple[Any, ...], kwargs: dict[str, Any], ref_type: type, inline_bytes_max: int = sys.maxsize
) -> ArgsPayload:
    """Pickles a call's arguments, with None in place of `ref_type` instances and values over `inline_bytes_max`.

    Anything that is slow or runs user code is pickled only once. Raises SerializationError, whose path begins with the
    argument ("argument 1" is the first, "argument 'name'").
    """
    if not kwargs:
        if not args:
            return EMPTY_ARGS
        if _PLAIN.issuperset(map(type, args)):
            for value in args:
                if type(value) is str and len(value) > inline_bytes_max:
                    break
                if type(value) is bytes and len(value) * len(args) > min(inline_bytes_max, LARGE_BYTES) // 2:
                    break
            else:
                inband = dumps(args, PROTOCOL)
                return ArgsPayload((), Serialized(inband, (), (), len(inband)))
    deps: list[tuple[int | str, Any]] = []
    large: list[tuple[int | str, Serialized]] = []
    unknown: list[tuple[Any, int | str]] = []
    """The positions of arguments whose size is unknown until they are pickled."""
    plain = True
    positional = list(args)
    named = kwargs.copy()
    places: Any = positional
    items: Iterable[tuple[int | str, Any]] = enumerate(args)
    try:
        while True:
            for place, value in items:
                kind = type(value)
                if issubclass(kind, ref_type):
                    deps.append((place, value))
                    places[place] = None
                elif kind in _SCALARS:
                    if kind is str and len(value) > inline_bytes_max:
                        places[place] = None
                        large.append((place, serialize(value)))
                elif kind in _BYTES_LIKE and len(value) >= LARGE_BYTES:
                    if len(value) <= inline_bytes_max:
                        places[place] = _OutOfBand(value)
                    else:
                        places[place] = None
                        large.append((place, serialize(value)))
                elif not is_plain(value, kind):
                    plain = False
                    unknown.append((places, place))
                elif kind is not _ndarray:
                    unknown.append((places, place))
                elif value.nbytes > inline_bytes_max:
                    places[place] = None
                    large.append((place, _serialize_array(value)))
            if places is named or not named:
                break
            places = named
            items = kwargs.items()
        whole: Any = [positional, named] if named else tuple(positional)
        if plain:
            payload = _serialize_plain(whole)
            if payload.size <= inline_bytes_max or not unknown:
                return ArgsPayload(deps, payload, large)
        return ArgsPayload(deps, _serialize_separately(positional, named, unknown, inline_bytes_max, large), large)
    except FtrayError, MemoryError:
        raise
    except Exception as error:
        if raised_by_handler(error):
            raise
        parts = [(f"argument {i + 1}", value) for i, value in enumerate(positional)]
        parts += [(f"argument {name!r}", value) for name, value in named.items()]
        raise explain(parts, error, attempt) from error


def _serialize_separately(
    positional: list[Any],
    named: dict[str, Any],
    unknown: list[tuple[Any, int | str]],
    inline_bytes_max: int,
    large: list[tuple[int | str, Serialized]],
) -> Serialized:
    """Pickles the possibly large arguments in turn, and then the whole, which finds them in the pickler's memo. An
    argument that proves large is added to `large` and replaced by None. Its pickle has none of the call's numbers or
    strings, so the calls `f(table, 1)` and `f(table, 2)` can share it.

    The consecutive pickles form one: each ends with POP instead of STOP, so objects shared by small arguments stay
    shared. A large one is cut off and dropped from the memo. It keeps the small ones before it, which it may refer to.
    That takes a copy of the memo before each argument. So beyond the first `MEMO_COPIES_MAX`, a large one takes the
    small ones since the last copy along, and the whole has them again.
    """
    buffers: list[PickleBuffer] = []
    refs: dict[Any, None] = {}
    file = BytesIO()
    pickler = ValuePickler(file, buffers.append)
    before: Any = None
    begin = 0
    is_alone = len(positional) == 1 and not named  # Then a small argument needs only one pickle.
    outer, context.refs = context.refs, refs
    try:
        for number, (places, place) in enumerate(unknown):
            buffers_before = len(buffers)
            if number < MEMO_COPIES_MAX:
                kept = begin, buffers_before, len(refs)
                if begin:
                    before = before or pickle.Pickler(file)
                    before.memo = pickler.memo  # the C pickler copies another's memo quickly
            pickler.dump(tuple(positional) if is_alone else places[place])
            end = file.tell()
            size = end - begin
            if len(buffers) > buffers_before:
                size += sum(buffer.raw().nbytes for buffer in buffers[buffers_before:])
            if size <= inline_bytes_max:
                if is_alone:
                    return with_buffers(_finish(file, pickler), buffers, list(refs) if refs else ())
                file.seek(end - 1)
                file.write(POP)
                begin = end
                continue
            if is_alone:
                file.seek(end - 1)
                file.write(POP)
                pickler.dump(places[place])  # writes only a memo reference into the whole
            large.append((place, with_buffers(_finish(file, pickler), buffers, list(refs))))
            places[place] = None
            begin, buffers_before, refs_before = kept
            file.seek(begin)
            file.truncate()
            if begin:
                pickler.memo = before.memo
            else:
                pickler.clear_memo()
            del buffers[buffers_before:]
            for ref in list(refs)[refs_before:]:
                del refs[ref]
        pickler.dump([positional, named] if named else tuple(positional))
    finally:
        context.refs = outer
    return with_buffers(_finish(file, pickler), buffers, list(refs) if refs else ())


def deserialize_args(
    payload: bytes | bytearray | memoryview, on_ref: Callable[..., Any] | None = None
) -> tuple[list[Any], dict[str, Any]]:
    """Positional and keyword arguments, with None where the dependencies go. Raises as `deserialize`."""
    if not payload:
        return [], {}
    whole = deserialize(payload, on_ref)
    if type(whole) is tuple:
        return list(whole), {}
    positional, named = whole
    return positional, named


# --- functions and classes ------------------------------------------------------------------------------------------


def serialize_function(function: Any, using: tuple[BytesIO, ValuePickler] | None = None) -> tuple[bytes, bytes]:
    """Pickles a function or class: (bytes, its 16-byte hash). By reference if importable, by value in `__main__`.

    References in its closure are pickled out of band. Raises SerializationError naming the closure variable, global or
    default that can't be pickled.
    """
    whole, function = function, function.value if type(function) is WithReducer else function
    try:
        data = dump_inband(whole, using)
    except FtrayError, MemoryError:
        raise
    except Exception as error:
        if raised_by_handler(error):
            raise
        name = getattr(function, "__qualname__", None) or type(function).__qualname__
        what = f"{'class' if isinstance(function, type) else 'function'} {name}"
        raise explain([(what, function)], error, attempt) from error
    reach = Reach(SentCode(function), [function], with_remote=True)
    imported = [module for each in reach.functions for module in modules_imported_by(each)]
    return with_imports(data, imported), content_hash(data)
