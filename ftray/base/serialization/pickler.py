"""A faster cloudpickle pickler that round-trips exceptions and memoryviews, and tracks references.

Role: the inside of one pickle or unpickle operation. `codec.py` decides what to pickle and how to pack it.

Values are not scanned for references. An `ObjectRef` calls `note_ref` when pickled and `load_ref` when unpickled, and
both use thread-local fields that are set for the duration.

Rejected: persistent ids (the C pickler then calls Python for each object, and only our unpickler can read the pickle);
a context variable (each thread starts with an empty one anyway, and reading it costs twice as much).
"""

from __future__ import annotations

import copy
import copyreg
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pickle import PickleBuffer
from types import BuiltinFunctionType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import cloudpickle

from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.base.serialization import by_value, class_identity, class_skeletons, deferred_names, os_names
from ftray.base.serialization.libraries import array_attributes, data_classes, has_numpy_pickle, reduce_data
from ftray.base.serialization.package_versions import module_name_of
from ftray.base.serialization.reductions import PROTOCOL, WithReducer
from ftray.base.serialization.sources import file_of
from ftray.exceptions import NotInitializedError, fields_of, has_own_reducer, solid_args, solid_base

# --- references inside values ----------------------------------------------------------------------------------------


class _Context(threading.local):
    refs: dict[Any, None] | None = None
    """References found by this thread's current serialisation; None outside one."""
    pinned: dict[Any, None] | None = None
    """References that this thread has pickled out of band; None outside `noting_pinned`."""
    loader: Callable[..., Any] | None = None
    """Creates the references of the value this thread is deserialising."""
    holders: list[Any] | None = None
    """Of the function that this thread has just unpickled (`reached_code.py`)."""
    is_for_digest = False
    """Whether this thread pickles a value only for its digest. References are then alike, and code has only names."""


context = _Context()
system.thread_local(context)


def _no_loader(*_: Any) -> Any:
    raise NotInitializedError("a reference can be unpickled only after ftray.init()")


class _State:
    def __init__(self) -> None:
        self.default_loader: Callable[..., Any] = _no_loader


_state = system.process_local(_State)


def note_ref(ref: Any) -> bool:
    """Called by a reference being pickled. True: it is inside an ftray value, and in its `Serialized.refs`.

    False: it is pickled out of band, so its owner cannot track holders. References are distinguished by `==`.
    """
    refs = context.refs
    if refs is None:
        if context.pinned is not None:
            context.pinned[ref] = None
        return False
    refs[ref] = None
    return True


def is_noting_pinned() -> bool:
    return context.pinned is not None


@contextmanager
def noting_pinned() -> Iterator[dict[Any, None]]:
    """Collects the references that this thread pickles out of band."""
    outer, context.pinned = context.pinned, {}
    try:
        yield context.pinned
    finally:
        context.pinned = outer


@stable_name
def load_ref(*args: Any) -> Any:
    """Unpickles a reference with the current value's loader, or the default one.

    Raises NotInitializedError if there is neither.
    """
    return (context.loader or _state.default_loader)(*args)


class loading_refs:
    """`with loading_refs(loader):` makes `loader` create the references this thread unpickles. None: the default."""

    __slots__ = ("_loader", "_outer")

    def __init__(self, loader: Callable[..., Any] | None) -> None:
        self._loader = loader

    def __enter__(self) -> None:
        self._outer, context.loader = context.loader, self._loader

    def __exit__(self, *exc_info: object) -> None:
        context.loader = self._outer


def set_default_ref_loader(loader: Callable[..., Any] | None) -> None:
    """Sets the loader for references pickled out of band, or in a value read without `on_ref`. None unsets it."""
    _state.default_loader = loader or _no_loader


# --- the pickler ----------------------------------------------------------------------------------------------------


States = dict[int, tuple[Any, Any]]
"""By `id`: an object whose class defines `__getstate__`, and its reduction."""


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """cloudpickle's pickler at protocol 5, with exceptions and memoryviews that round-trip."""

    _data_classes: tuple[type, ...] = ()
    _array_class: Any = ()
    _out_of_band = False
    _reducer: Callable[[Any], Any] | None = None
    _left_out: tuple[tuple[str, str], ...] = ()
    has_code = False
    """Whether a function or class has been pickled by value."""

    def __init__(self, file: Any, buffer_callback: Callable[[PickleBuffer], Any] | None = None) -> None:
        # A plain dict: the C pickler consults it for each object, and a ChainMap lookup is ten times slower.
        self.dispatch_table = {**copyreg.dispatch_table, **_CLOUDPICKLE_TABLE, **registered}
        self.modules: dict[str, None] = {}
        """The modules that a reader has to import, in the order they were met."""
        self.states: States | None = None
        """If set, each `__getstate__` runs only if its result is not in here, and the result is added."""
        super().__init__(file, protocol=PROTOCOL, buffer_callback=buffer_callback)

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind in registered:
            return NotImplemented  # so that the pickler uses its dispatch table
        if _OS_NAMES and id(obj) in _OS_NAMES:
            return _OS_NAMES[id(obj)]
        if callable(obj) and (kind is FunctionType or issubclass(kind, type)):
            if kind is not FunctionType:
                class_identity.assign_id(obj)
            try:
                parts = NotImplemented if id(obj) in _HELPER_IDS else super().reducer_override(obj)
            except Exception:
                if isinstance(vars(obj).get("__slots__"), str):
                    parts = by_value.reduce_with_slot_in_tuple(super().reducer_override, obj)
                elif (readable := deferred_names.with_text(obj)) is not None:
                    parts = self._dynamic_function_reduce(readable)
                else:
                    raise
            if parts is NotImplemented:  # pickled by name
                self.modules[module_name_of(obj)] = None
                return parts
            self.has_code = True
            if context.is_for_digest:
                return by_value.named(parts, obj)
            if _OS_NAMES and kind is FunctionType:
                os_names.keep_explicit_module(parts[2][1]["__globals__"])
            return by_value.reduced(parts, obj, self._left_out)
        if kind is WithReducer:
            self._reducer = obj.reducer
            self._left_out = obj.left_out or self._left_out
        elif self._reducer is not None and (parts := self._reducer(obj)) is not NotImplemented:
            return parts
        if self._data_classes and issubclass(kind, self._data_classes) and kind not in self.dispatch_table:
            return reduce_data(obj, self._out_of_band)
        if issubclass(kind, self._array_class) and kind is not self._array_class and kind not in self.dispatch_table:
            if (parts := _reduce_array_subclass(obj)) is not NotImplemented:
                return parts
        if kind is ModuleType or callable(obj):  # Compiled functions are pickled by name too.
            self.modules[module_name_of(obj)] = None
            if kind is BuiltinFunctionType or kind is MethodType:
                return by_value.reduce_random_function(obj)
        if self.states is not None and type(kind.__getstate__) is FunctionType and self._uses_getstate(kind):
            return _reduce_once(obj, self.states)
        if by_value.lacking_slots and id(kind) in by_value.lacking_slots and kind not in self.dispatch_table:
            return by_value.reduce_with_slots(obj)
        if kind is memoryview:
            return _reduce_memoryview(obj) if obj.format in _VIEW_FORMATS else NotImplemented
        if issubclass(kind, BaseException):
            return _reduce_exception(obj, kind)
        if kind.__name__ == "ndarray" and is_ndarray(kind):
            if not obj.flags.forc:  # numpy would put a copy into the pickle itself, which would load as writable.
                return reduce_array(obj.copy())
            return NotImplemented if kind in self.dispatch_table else reduce_array(obj)
        if kind.__name__ in _PANDAS_TYPES and self._out_of_band and kind.__module__.partition(".")[0] == "pandas":
            return (kind, ()) if kind.__name__ in _NULLABLE_DTYPES else reduce_array(obj)
        return NotImplemented

    def _uses_getstate(self, kind: Any) -> bool:
        has_default = kind.__reduce_ex__ is object.__reduce_ex__ and kind.__reduce__ is object.__reduce__
        return has_default and kind not in self.dispatch_table and kind.__name__ not in _PANDAS_TYPES


_OS_NAMES = os_names.reductions()
_HELPER_IDS = frozenset(map(id, (type, object, bool, int, float, str, bytes, tuple, list, dict))).union(
    id(each)
    for module in (by_value, class_skeletons, cloudpickle.cloudpickle)
    for each in vars(module).values()
    if type(each) is FunctionType and each.__globals__ is vars(module)
)
"""What most pickles of code name. Finding out that these can be imported would take a fifth of the time."""


def _reduce_once(obj: Any, states: States) -> Any:
    """A `__getstate__` may change its object, so a second pickle of a value must not call it again."""
    if id(obj) not in states:
        lacks_slots = id(type(obj)) in by_value.lacking_slots
        parts = by_value.reduce_with_slots(obj) if lacks_slots else obj.__reduce_ex__(PROTOCOL)
        if parts[3:] != (None, None):  # A subclass of list or dict has iterators, which cannot be used twice.
            return parts
        states[id(obj)] = obj, parts
    return states[id(obj)][1]


class ValuePickler(Pickler):
    """The pickler for values that only ftray reads. Tensors, Arrow arrays and Polars frames take the forms of
    `libraries.py`."""

    def __init__(self, file: Any, buffer_callback: Callable[[PickleBuffer], Any] | None = None) -> None:
        self._data_classes = data_classes()
        self._array_class = getattr(sys.modules.get("numpy"), "ndarray", ())
        self._out_of_band = buffer_callback is not None
        Pickler.__init__(self, file, buffer_callback=buffer_callback)


@stable_name
def load_storage(buffer: Any) -> Any:
    """Unpickles a tensor's storage. It is here because pickles look it up in a module that every release has."""
    from ftray.base.serialization.tensors import storage_of

    return storage_of(buffer)


registered: dict[type, Callable[[Any], Any]] = {}
"""Reducers that the user registered in this process. They take precedence."""


def is_ndarray(kind: type) -> bool:
    """Whether a type is numpy's array, without importing numpy."""
    return kind is getattr(sys.modules.get("numpy"), "ndarray", None)  # Another thread may be importing it.


_NULLABLE_DTYPES = frozenset(
    ("BooleanDtype", *(f"{kind}{bits}Dtype" for kind in ("Int", "UInt", "Float") for bits in (8, 16, 32, 64)))
)
"""pandas pickles these with a cache that depends on the process's earlier work, so equal frames would differ."""
_PANDAS_TYPES = _NULLABLE_DTYPES | {"DatetimeArray", "TimedeltaArray"}

_own_dtypes: dict[tuple[type, Any, str | None], Any] = {}
"""A private copy of each simple dtype that has been pickled."""


def reduce_array(array: Any) -> Any:
    """Gives arrays of one type the same dtype object. A pickle shows which objects are the same, and whether pandas'
    arrays share their dtypes depends on its caches. So equal frames would otherwise differ."""
    parts = array.__reduce_ex__(PROTOCOL)
    dtype = array.dtype
    if dtype.kind not in "biufcmMO" or getattr(dtype, "metadata", ()) is not None:
        return parts
    key = type(dtype), dtype, getattr(dtype, "str", None)  # numpy counts `M8[s]` and `M8[1000ms]` as equal.
    if (own := _own_dtypes.get(key)) is None:
        own = _own_dtypes.setdefault(key, copy.copy(dtype))
    *others, last = parts  # The last part is the state, or else the arguments.
    return *others, tuple([own if item is dtype else item for item in last])


def _reduce_array_subclass(array: Any) -> Any:
    """Adds what numpy's pickle of a subclass lacks: the attributes, and that a copy of a mapped file is read-only,
    since a write to it would never reach the file. NotImplemented if there is nothing to add."""
    if not has_numpy_pickle(type(array)):
        return NotImplemented
    attributes = array_attributes(array)
    is_read_only = False
    if isinstance(array, sys.modules["numpy"].memmap):
        is_earlier_copy = array.mode is None and not array.flags.writeable
        is_read_only = array.mode in ("r+", "w+") or is_earlier_copy
    if not attributes and not is_read_only:
        return NotImplemented
    make, arguments, state = array.__reduce__()
    return make, arguments, (state, attributes, is_read_only), None, None, _set_array_state


@stable_name
def _set_array_state(array: Any, whole_state: tuple[Any, dict[str, Any], bool]) -> None:
    state, attributes, is_read_only = whole_state
    array.__setstate__(state)
    for name, value in attributes.items():
        if type(getattr(type(array), name, None)) is MemberDescriptorType:
            object.__setattr__(array, name, value)
        else:
            vars(array)[name] = value
    if is_read_only:
        array.setflags(write=False)


_VIEW_FORMATS = frozenset("cbBhHiIlLqQfd?")
"""Formats that `cast` can restore. Other memoryviews load as bytes."""

_CLOUDPICKLE_TABLE: dict[type, Any] = {
    **cloudpickle.Pickler.dispatch_table.maps[0],
    **by_value.TABLE,
    **deferred_names.TABLE,
}
_reduce_code_nameless = _CLOUDPICKLE_TABLE[CodeType]


def _reduce_code(code: CodeType) -> Any:
    """Keeps the file name, which cloudpickle drops, so that task tracebacks show it and its lines."""
    rebuild, args = _reduce_code_nameless(code)
    return rebuild, tuple([file_of(code) if arg == "<dynamic-code>" else arg for arg in args])


_CLOUDPICKLE_TABLE[CodeType] = _reduce_code


def _reduce_memoryview(view: memoryview) -> Any:
    # A non-contiguous or Fortran-ordered multidimensional view must be copied.
    buffer = PickleBuffer(view if view.c_contiguous else view.tobytes())
    return _load_memoryview, (buffer, view.format, view.shape)


@stable_name
def _load_memoryview(buffer: Any, format: str, shape: tuple[int, ...]) -> memoryview:
    view: Any = memoryview(buffer).toreadonly().cast("B")
    if format != "B" or len(shape) != 1:
        # (An empty view can't be cast to several dimensions.)
        view = view.cast(format) if 0 in shape else view.cast(format, shape)
    loaded: memoryview = view
    return loaded


def _reduce_exception(error: BaseException, kind: type[BaseException]) -> Any:
    """Rebuilds an exception without calling an `__init__` whose parameters may differ from its `args`.

    Pickle's default calls `type(*args)`, which fails in the reader for such a class, and it loses slots. A class with
    its own `__reduce__`, or a registered reducer, is left alone.
    """
    base: Any = solid_base(kind)
    is_plain = kind.__init__ is base.__init__ and kind.__new__ is base.__new__ and not hasattr(kind, "__slots__")
    if has_own_reducer(kind):
        return NotImplemented
    untouched: Any = kind
    own = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
    if is_plain or any(getattr(untouched, name, None) is not getattr(base, name, None) for name in own):
        has_tblibs = kind in copyreg.dispatch_table and kind not in registered
        return error.__reduce_ex__(PROTOCOL) if has_tblibs else NotImplemented
    return _load_exception, (kind, base, solid_args(error)), fields_of(error), None, None, _set_exception_state


@stable_name
def _load_exception(kind: type[BaseException], base: Any, args: tuple[Any, ...]) -> BaseException:
    error: BaseException = base.__new__(kind, *args)
    base.__init__(error, *args)
    return error


@stable_name
def _set_exception_state(error: BaseException, state: dict[str, Any] | None) -> None:
    if state:
        for name, value in state.items():
            BaseException.__setattr__(error, name, value)  # bypasses a frozen dataclass's `__setattr__`
