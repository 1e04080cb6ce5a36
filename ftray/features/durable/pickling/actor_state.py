"""Pickles the instance of a durable actor, many times over, and loads it again.

Role: shell. Pickle's own protocol decides what is saved, so `__getstate__`, `__setstate__`, `__slots__` and
`__reduce__` work as usual. The differences from other values:

- Buffers stay in the pickle, so arrays load writable.
- The actor's class is not in the pickle: every incarnation has it. Other classes that go by value are pickled once.
  Class attributes are therefore not state, as for a class that is imported.
- Views, maps of files, sentinels and gradients are kept, and what cannot be kept gets a warning (`durable/`).
- The entries of a `DurableDict` are separate pickles (`entry_rows.py`).

Rule: the result is a standard pickle.
"""

from __future__ import annotations

import copyreg
import pickle
import struct
import sys
from collections.abc import Callable, Mapping
from io import BytesIO
from typing import Any

from ftray.base.pickled_names import stable_name
from ftray.base.serialization.codec import attempt
from ftray.base.serialization.diagnostics import explain
from ftray.base.serialization.foreign_code import ClassUnpickler, is_foreign_class
from ftray.base.serialization.pickler import context, loading_refs, registered
from ftray.base.serialization.reached_code import Reach, UserCode
from ftray.base.serialization.reductions import PROTOCOL
from ftray.exceptions import FtrayError, SerializationError
from ftray.features.durable.pickling import sentinels
from ftray.features.durable.pickling.audit import Audit
from ftray.features.durable.pickling.entries import Entries
from ftray.features.durable.pickling.entry_rows import RowLoader, Rows, RowWriter
from ftray.features.durable.pickling.set_layouts import restore_layout
from ftray.features.durable.pickling.sharing import SharingCheck
from ftray.features.durable.pickling.state_pickler import SET_LAYOUTS, StatePickler, StateTooLargeError

_FORMER_REMEDY = " Leave it out"
_ATTRIBUTES = b"\x02"
"""The prefix of a pickle of just `__dict__`, which is five times as fast for an instance that has only numbers."""
_WARNED = b"warned"
"""The suffix after the checksums of the warnings that were given. They follow the pickle, so that no restart repeats a
warning."""
_NUMBERS = frozenset((type(None), bool, int, float))
_HOOKS = frozenset((
    "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__getnewargs__", "__getnewargs_ex__", "__new__",
    "__slots__", "__getattr__", "__getattribute__",
))  # fmt: skip


def _is_plain(cls: type) -> bool:
    """Whether an instance is nothing but its `__dict__`. Built-in bases define `__new__`."""
    return cls is not object and all(_HOOKS.isdisjoint(vars(base)) for base in cls.__mro__[:-1])


@stable_name
def actor_class() -> type:
    """Stands for the actor's class in pickles."""
    raise SerializationError("the state of a durable actor can be loaded only by that actor")


@stable_name
def load_sentinel(key: tuple[Any, ...], default: Any) -> Any:
    """Unpickles a sentinel."""
    return sentinels.find_sentinel(key, default)


@stable_name
def load_map(key: tuple[Any, ...], copy: Any) -> Any:
    """Unpickles a `numpy.memmap`."""
    from ftray.features.durable.pickling.numpy_views import open_map

    return open_map(key, copy)


def _reported_in(data: bytes) -> set[int]:
    if not data.endswith(_WARNED):
        return set()
    end = len(data) - len(_WARNED) - 1
    return set(struct.unpack(f"<{data[end]}I", data[end - 4 * data[end] : end]))


def _pickle_bytes(data: bytes) -> int:
    count = len(_reported_in(data))
    return len(data) - (count and 4 * count + 1 + len(_WARNED))


def is_same_state(first: bytes, second: bytes) -> bool:
    """Compares two results of `StateCodec.dump`. A new warning is no change of the state."""
    size = _pickle_bytes(first)
    return size == _pickle_bytes(second) and second.startswith(memoryview(first)[:size])


class _StateUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes, cls: type, find: Callable[[str, str], Any] | None, rows: RowLoader) -> None:
        self._file = BytesIO(data)
        super().__init__(self._file)
        self._cls = cls
        self._find = find
        self._rows = rows

    def load_state(self) -> Any:
        instance = self.load()
        if self._file.read(len(SET_LAYOUTS)) == SET_LAYOUTS:
            for layout in self.load():
                restore_layout(*layout)
        return instance

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (actor_class.__module__, actor_class.__name__):
            cls = self._cls
            return lambda: cls
        found = self._rows.stand_ins.get((module, name)) or (self._find or super().find_class)(module, name)
        return self._load_class if found is pickle.loads else found

    def _load_class(self, pickled: bytes) -> Any:
        """A class that another version of Python has stored gives way to its namesake in the actor's code."""
        stored = ClassUnpickler(BytesIO(pickled)).load()
        if not is_foreign_class(stored):
            return stored
        mentioned = [each.value for each in Reach(UserCode(self._cls), [self._cls]).variables.values()]
        for value in (*mentioned, *getattr(sys.modules.get(self._cls.__module__), "__dict__", {}).values()):
            if isinstance(value, type) and value.__qualname__ == stored.__qualname__ and not is_foreign_class(value):
                return value
        return stored


class StateCodec:
    """Pickles and loads the instances of one class, in one thread at a time."""

    def __init__(
        self, cls: type, bytes_max: int, warns: bool = True, replays: bool = False, has_rows: bool = False
    ) -> None:
        """Create the codec before the actor's constructor runs. `warns`: it logs what a restart would lose.
        `replays`: calls are replayed on a loaded state, so its sets must keep their order. `has_rows`: the caller
        stores the changes of `rows` with each pickle. Otherwise a `DurableDict` is pickled whole."""
        self._has_rows = has_rows
        self.rows = Rows()
        self._replays = replays
        self._cls = cls
        self._bytes_max = bytes_max
        self._warns = warns
        self._plain = cls not in copyreg.dispatch_table and cls not in registered and _is_plain(cls)
        self._reported: set[int] = set()
        self._inspect_class()

    def _inspect_class(self) -> None:
        reach = Reach(UserCode(self._cls), [self._cls])
        named = sentinels.Sentinels(self._cls, reach)
        self._pickler = StatePickler(self._cls, actor_class, named)
        row_pickler = StatePickler(self._cls, actor_class, named)
        self._row_writer = RowWriter(self.rows, row_pickler, SharingCheck(named.has), self._bytes_max, self._replays)
        if self._has_rows:
            self._pickler.set_reducer(Entries, self._row_writer.reduce)
        self._audit = Audit(self._cls, reach, self._reported) if self._warns else None

    @property
    def shared_entries(self) -> int:
        """How many entries of `DurableDict`s were in the last pickle, instead of in rows."""
        return self._row_writer.shared_count

    def dump(self, instance: Any) -> tuple[bytes, list[Any]]:
        """The pickle and the references in it. Raises SerializationError, which names the attribute at fault."""
        audit = self._audit
        if self._plain and type(instance) is self._cls and _NUMBERS.issuperset(map(type, vars(instance).values())):
            if self.rows.size_bytes:
                self._row_writer.end_commit(True)
            data = _ATTRIBUTES + pickle.dumps(vars(instance), PROTOCOL)
            if audit is not None:
                audit.check(instance, (), (), ())
            return data + self._trailer() if self._reported else data, []
        pickler = self._pickler
        before = audit.counts() if audit is not None else ()
        outer = context.refs
        is_complete = False
        try:
            parts, refs = pickler.dump_state(instance, self._bytes_max)
            after = audit.counts() if audit is not None and before else before
            if self._replays:
                parts += pickler.dump_set_layouts(parts)
            if audit is not None:
                audit.check(instance, before, after, pickler.losses)
            if self._reported:
                parts.append(self._trailer())
            is_complete = True
            return b"".join(parts), refs
        except StateTooLargeError:
            raise self.too_large() from None
        except Exception as error:
            raise self._unpicklable(instance, error) from error
        finally:
            context.refs = outer
            pickler.release()
            if self.rows.dicts:
                self._row_writer.end_commit(is_complete)

    def _trailer(self) -> bytes:
        count = len(self._reported)
        return struct.pack(f"<{count}IB", *sorted(self._reported), count) + _WARNED

    def load(
        self,
        data: bytes,
        on_ref: Callable[..., Any] | None = None,
        find: Callable[[str, str], Any] | None = None,
        rows: Mapping[bytes, bytes] | None = None,
    ) -> Any:
        """Loads an instance. Propagates the errors of `__setstate__`. `find(module, name)` replaces the import of other
        globals. `rows` are those that were stored with `data`."""

        def unpickle(pickled: bytes) -> Any:
            return _StateUnpickler(pickled, self._cls, find, loader).load_state()

        loader = RowLoader(rows or {}, unpickle)
        instance: Any
        if data.startswith(_ATTRIBUTES):
            instance = self._cls.__new__(self._cls)  # type: ignore[call-overload]
            set_state = getattr(self._cls, "__setstate__", None)  # New code may have one.
            attributes = pickle.loads(data[len(_ATTRIBUTES) :])
            if set_state is None:
                vars(instance).update(attributes)
            else:
                set_state(instance, attributes)
        else:
            outer = sentinels.loading.set((self._cls, {}))
            try:
                with loading_refs(on_ref):
                    instance = unpickle(data)
            finally:
                sentinels.loading.reset(outer)
        self.rows = loader.finish()
        self._reported |= _reported_in(data)
        self._inspect_class()  # Loading may have replaced classes' attributes, and set variables.
        return instance

    def too_large(self) -> SerializationError:
        return SerializationError(
            f"the state of the durable actor {self._cls.__name__}, with the results of a call, is over the limit of "
            f"{self._bytes_max >> 20} MiB. Store large values with ftray.put and keep or return their references, or "
            "leave them out with `__getstate__`."
        )

    def _unpicklable(self, instance: Any, error: Exception) -> SerializationError:
        found = error if isinstance(error, FtrayError) else explain([("self", instance)], error, attempt)
        return SerializationError(
            f"the state of the durable actor {self._cls.__name__} cannot be pickled: "
            f"{str(found).partition(_FORMER_REMEDY)[0]} Leave it out in `__getstate__`, and create it again in "
            "`__setstate__`.",
            getattr(found, "path", ""),
        )
