"""Hashes values and code so that the hash is the same in every process, and differs whenever a task could tell.

Role: shell; it runs `__reduce_ex__` of the user's objects, and `modules.py` reads source files.

Rules
- Types count (1, 1.0 and True differ), and so does the order of a dict. The order of a set does not.
- A function covers its code, defaults, closure and the globals that it reads; a class covers its bases and attributes.
  Those of installed packages count by name and version.
- Other objects count as what pickle would save of them. What has no such form raises `UnstableError`.
- A needless difference costs a recomputation; a missed one gives a stale result. When in doubt, differ.

Rejected: hashing the pickle (it depends on the hash seed, on which strings are shared, and on random ids of classes).
"""

from __future__ import annotations

import copyreg
import functools
import marshal
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterable
from enum import Enum
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from xxhash import xxh3_128_digest

from ftray.checkpoints.bytecode import summarize
from ftray.checkpoints.modules import Sources, imported_by, version_of
from ftray.serialization.libraries import reduce_by_content
from ftray.serialization.pickler import PROTOCOL, registered

SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))
MARSHAL_VERSION = 2
"""The newest format whose output does not depend on which objects are shared or interned."""

_BOOKKEEPING = frozenset(
    (
        "__dict__", "__weakref__", "__doc__", "__module__", "__qualname__", "__firstlineno__", "__slotnames__",
        "__static_attributes__", "__abstractmethods__", "__signature__", "__annotate_func__", "__annotations_cache__",
        "_abc_impl", "_value2member_map_", "__pydantic_core_schema__", "__pydantic_validator__",
        "__pydantic_serializer__", "__pydantic_parent_namespace__", "__pydantic_setattr_handlers__",
    )
)  # fmt: skip
"""Class attributes that are caches, or follow from the others."""
_STATELESS = (
    type(threading.Lock()), type(threading.RLock()), weakref.WeakKeyDictionary, weakref.WeakValueDictionary,
    weakref.WeakSet, types.GetSetDescriptorType, types.MemberDescriptorType,
)  # fmt: skip
_DICT_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
_DYNAMIC = frozenset(("globals", "eval", "exec"))
_HEAP_TYPE = 1 << 9
_ABSENT = object()


class UnstableError(Exception):
    """A value has no hash that holds in another run. `path` names the places that lead to it, outermost first."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.path: list[str] = []

    def __str__(self) -> str:
        return f"{', '.join(self.path) or 'it'} is or contains {self.args[0]}, which has no stable hash"


def combine(*parts: bytes) -> bytes:
    """A 16-byte hash of a sequence of byte strings."""
    return xxh3_128_digest(marshal.dumps(parts, MARSHAL_VERSION))


def encode_plain(value: Any) -> bytes:
    """A short stand-in for a scalar, or for a tuple or list of scalars."""
    data = marshal.dumps(value, MARSHAL_VERSION)
    return b"=" + data if len(data) < 64 else b"#" + xxh3_128_digest(data)


def class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def find_by_name(module: str, qualname: str) -> Any:
    """The object of that name in a loaded module, or None."""
    found: Any = sys.modules.get(module)
    for name in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found


def _is_generated(function: Any) -> bool:
    return type(function) is FunctionType and function.__code__.co_filename.startswith("<attrs generated")


class Fingerprinter:
    """Hashes values that do not change meanwhile. `substitute(value)` gives what to hash in place of one of ftray's own
    objects, or NotImplemented; it may raise UnstableError."""

    def __init__(self, substitute: Callable[[Any], Any] = lambda value: NotImplemented) -> None:
        self._substitute = substitute
        self._done: dict[int, tuple[bytes, Any]] = {}
        """By identity; the value is kept so that its id is not reused."""
        self._open: dict[int, int] = {}
        """The values that are being hashed, and their depths."""
        self.classes: list[type] = []
        """The user's classes that were met."""
        self.sources = Sources()

    def digest(self, value: Any, where: str = "") -> bytes:
        """Raises UnstableError, whose path starts with `where`."""
        try:
            return combine(self._at(where, value))
        except RecursionError:
            raise UnstableError("a structure that is nested too deeply") from None

    def _at(self, where: str, value: Any) -> bytes:
        try:
            return self._encode(value)
        except UnstableError as error:
            if where:
                error.path.insert(0, where)
            raise

    def _encode(self, value: Any) -> bytes:
        kind = type(value)
        if kind in SCALARS or ((kind is tuple or kind is list) and SCALARS.issuperset(map(type, value))):
            return encode_plain(value)
        identity = id(value)
        if (done := self._done.get(identity)) is not None:
            return done[0]
        if (depth := self._open.get(identity)) is not None:
            name = value.__qualname__ if kind is FunctionType or isinstance(value, type) else ""
            return f"^{len(self._open) - depth} {name!a}".encode()
        self._open[identity] = len(self._open)
        try:
            encoded = b"@" + combine(*self._parts(value, kind))
        except (UnstableError, RecursionError, MemoryError):
            raise
        except Exception as error:
            raise UnstableError(f"a {kind.__qualname__} ({type(error).__name__}: {error})") from None
        finally:
            del self._open[identity]
        self._done[identity] = encoded, value
        return encoded

    def _tagged(self, tag: str, values: Iterable[Any]) -> list[bytes]:
        return [tag.encode(), *map(self._encode, values)]

    def _parts(self, value: Any, kind: type) -> list[bytes]:
        if kind is tuple or kind is list or kind in _DICT_VIEWS:
            return self._tagged(kind.__name__, value)
        if kind is dict or kind is types.MappingProxyType:
            return self._tagged(kind.__name__, (list(value), list(value.values())))
        if issubclass(kind, set | frozenset):
            return [*self._tagged("set", (kind, getattr(value, "__dict__", None))), *sorted(map(self._encode, value))]
        if kind is FunctionType:
            return self._function(value)
        if issubclass(kind, type):
            return self._class(value)
        if issubclass(kind, ModuleType):
            return [b"module", self._whole_module(value.__name__)]
        if (substitute := self._substitute(value)) is not NotImplemented:
            return self._tagged("ftray", (substitute,))
        if kind in registered:
            return self._reduced(value, registered[kind](value))
        return self._known_object(value, kind) or self._data(value, kind) or self._pickled(value, kind)

    # --- code ---------------------------------------------------------------------------------------------------------

    def _function(self, function: FunctionType) -> list[bytes]:
        code, variables = function.__code__, function.__globals__
        module = str(variables.get("__name__"))
        version = version_of(module)
        parts = self._tagged("function", (function.__name__, version))
        if version is not None:
            parts += self._tagged("of", (module, code.co_qualname))
            public = str(function.__module__), function.__qualname__
            if find_by_name(module, code.co_qualname) is function:
                return parts
            if version_of(public[0]) is not None and find_by_name(*public) is function:  # decorated by its package
                return parts + self._tagged("as", (public, version_of(public[0])))
        summary = summarize(code)
        parts += [summary.digest, self._at("a default", (function.__defaults__, function.__kwdefaults__))]
        parts.append(self._at(f"an attribute of {function.__name__}", vars(function)))
        for name, cell in zip(code.co_freevars, function.__closure__ or ()):
            try:
                contents = cell.cell_contents
            except ValueError:
                parts.append(b"empty")
            else:
                parts.append(self._at(f"the variable {name!r} of {function.__name__}", contents))
        if version is not None:  # such as a decorator's wrapper, whose closure has the user's function
            return parts
        self.sources.strings.update(summary.strings)
        for read in summary.reads:
            if read[0] in variables:
                parts.append(self._global(read, variables[read[0]], function.__name__))
            else:
                parts.append(self._whole_module(module) if read[0] in _DYNAMIC else b"builtin")
        if summary.imports:
            package = variables.get("__package__")
            parts.append(self.sources.digest([x for each in summary.imports for x in imported_by(each, package)]))
        return parts

    def _global(self, read: tuple[str, ...], value: Any, user: str) -> bytes:
        """Follows attributes through the user's modules, so that only the names that are used count."""
        used = 1
        while used < len(read) and isinstance(value, ModuleType) and version_of(value.__name__) is None:
            if (inner := vars(value).get(read[used], _ABSENT)) is _ABSENT or read[used] == "__dict__":
                break
            value, used = inner, used + 1
        return self._at(f"the global {'.'.join(read[:used])!r} of {user}", value)

    def _whole_module(self, module: str) -> bytes:
        return combine(ascii(module).encode(), self.sources.digest([(module, True)]))

    def _class(self, kind: type) -> list[bytes]:
        module, name = str(kind.__module__), kind.__qualname__
        version = version_of(module)
        compiled = not kind.__flags__ & _HEAP_TYPE
        if version is not None and (compiled or find_by_name(module, name) is kind):
            return self._tagged("installed class", (module, name, version))
        if compiled:
            return [b"compiled class", name.encode(), self._whole_module(module)]
        self.classes.append(kind)
        parts = self._tagged("class", (name, type(kind), kind.__bases__))
        for attribute, value in sorted(vars(kind).items()):
            if attribute == "__hash__" and hasattr(kind, "__attrs_attrs__") and _is_generated(value):
                continue  # attrs writes the hash of a string into its code
            if attribute not in _BOOKKEEPING and not (attribute == "__annotations__" and not value):  # made on demand
                parts += [self._encode(attribute), self._at(f"{name}.{attribute}", value)]
        return parts

    def _method(self, method: Any) -> list[bytes]:
        owner, name = method.__self__, getattr(method, "__name__", "")
        if owner is None or isinstance(owner, ModuleType):
            return self._tagged("builtin", (method.__qualname__, owner))
        for module in ("random", "numpy.random"):  # Their functions are methods of a generator with a random seed.
            if find_by_name(module, name) is method:
                return self._tagged("builtin", (name, sys.modules[module]))
        return self._tagged("method", (getattr(method, "__func__", name), owner))

    # --- other objects ------------------------------------------------------------------------------------------------

    def _known_object(self, value: Any, kind: type) -> list[bytes] | None:
        """The standard library's objects that pickle cannot save, or saves by name only."""
        if kind is MethodType or kind is BuiltinFunctionType:
            return self._method(value)
        if kind is CodeType:
            return [b"code", summarize(value).digest]
        if kind is staticmethod or kind is classmethod:
            return self._tagged(kind.__name__, (value.__func__,))
        if issubclass(kind, property):
            return self._tagged("property", (kind, value.fget, value.fset, value.fdel))
        if kind is functools.cached_property:
            return self._tagged("cached property", (value.func,))
        if issubclass(kind, Enum):
            own = {name: each for name, each in vars(value).items() if not name.endswith("_")}
            return self._tagged("member", (kind, value._name_, value._value_, own))
        if issubclass(kind, _STATELESS) or kind is threading.local:
            return self._tagged("stateless", (kind.__name__,))
        if kind.__module__ in ("typing", "typing_extensions", "annotationlib"):
            if hasattr(value, "__origin__") and hasattr(value, "__args__"):
                return self._tagged("generic", (value.__origin__, value.__args__, getattr(value, "__metadata__", ())))
            return self._tagged("type hint", (repr(value),))
        if value is sys.stdout or value is sys.stderr:
            return [b"output"]
        return None

    def _data(self, value: Any, kind: type) -> list[bytes] | None:
        """Buffers, arrays and tables, whose pickles depend on their layout in memory."""
        if kind is bytearray or kind is memoryview:
            view = memoryview(value)
            content = xxh3_128_digest(view if view.c_contiguous else view.tobytes())
            return [*self._tagged(kind.__name__, (view.format, view.shape)), content]
        if kind.__module__.partition(".")[0] not in ("numpy", "pandas"):
            return None
        numpy, pandas = sys.modules["numpy"], sys.modules.get("pandas")
        if kind is numpy.ndarray or kind is numpy.memmap:
            parts = self._tagged("array", (kind, value.dtype, value.shape))
            if value.dtype.names:  # the padding between fields is arbitrary
                return parts + self._tagged("fields", [value[name] for name in value.dtype.names])
            if value.dtype.hasobject:
                return [*parts, self._encode(value.ravel().tolist())]
            return [*parts, xxh3_128_digest(numpy.ascontiguousarray(value).reshape(-1).view("u1"))]
        if pandas is None:
            return None
        if kind is pandas.DataFrame:
            columns = [column.array for _, column in value.items()]
            return self._tagged("frame", (kind, value.columns, value.index, value.attrs, columns))
        if kind is pandas.Series:
            return self._tagged("series", (kind, value.name, value.index, value.attrs, value.array))
        if issubclass(kind, pandas.arrays.ArrowExtensionArray):
            return self._tagged("arrow", (kind, repr(value.dtype), value.__arrow_array__().to_pylist()))
        return None

    def _pickled(self, value: Any, kind: type) -> list[bytes]:
        reduce = copyreg.dispatch_table.get(kind)
        # Protocol 4 gives buffers as bytes.
        return self._reduced(value, reduce(value) if reduce is not None else reduce_by_content(value, PROTOCOL - 1))

    def _reduced(self, value: Any, reduced: Any) -> list[bytes]:
        kind = type(value)
        if isinstance(reduced, str):  # pickled by name, such as a cached function
            if hasattr(value, "__wrapped__"):
                return self._tagged("wrapper", (kind, value.__wrapped__))
            module = getattr(value, "__module__", None) or kind.__module__
            own = getattr(value, "__dict__", None) if version_of(module) is None else sys.modules.get(module)
            return self._tagged("named", (kind, reduced, own))
        parts = [list(part) if index in (3, 4) and part is not None else part for index, part in enumerate(reduced)]
        return self._tagged("object", (kind, *parts))  # Parts 3 and 4 were iterators of its items.
