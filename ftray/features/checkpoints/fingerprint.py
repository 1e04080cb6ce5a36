"""Hashes values and code so that the hash is the same in every process, and differs whenever a task could tell.

Role: shell; it runs `__reduce_ex__` of the user's objects, and `modules.py` reads source files.

Rules
- Types count (1, 1.0 and True differ), and so does the order of a dict. The order of a set does not.
- A function covers its code, defaults, closure and the globals that it reads; a class covers its bases and attributes.
  Those of installed packages count by name and version.
- Of a global with attributes or keys, only those count that the code names. The docstring and annotations of a function
  count unless it is only called.
- What a worker imports is followed too, for the values that its source does not show, such as a setting that is read
  from a file. An object there that has no hash counts by its class: the worker's evidence covers how it is made.
- Other objects count as what pickle would save of them. What has no such form raises `UnstableError`.
- A needless difference costs a recomputation; a missed one gives a stale result. When in doubt, differ.

Rejected: hashing the pickle (it depends on the hash seed, on which strings are shared, and on random ids of classes).
"""

from __future__ import annotations

import copyreg
import functools
import marshal
import re
import sys
import threading
import types
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from importlib.util import resolve_name
from itertools import takewhile
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from xxhash import xxh3_128_digest

from ftray.base.serialization.class_skeletons import is_importable
from ftray.base.serialization.libraries import array_attributes, has_numpy_pickle, reduce_by_content
from ftray.base.serialization.pickler import registered
from ftray.base.serialization.reached_code import closure_values
from ftray.base.serialization.reductions import MARSHAL_VERSION, PROTOCOL, SCALARS
from ftray.features.checkpoints.bytecode import Summary, Use, summarize
from ftray.features.checkpoints.canonical_forms import canonical_form
from ftray.features.checkpoints.modules import Sources, version_of

_BOOKKEEPING = frozenset(
    (
        "__dict__", "__weakref__", "__doc__", "__module__", "__qualname__", "__firstlineno__", "__slotnames__",
        "__static_attributes__", "__abstractmethods__", "__signature__", "__annotate_func__", "__annotations_cache__",
        "__classdictcell__", "_abc_impl", "_value2member_map_", "__pydantic_core_schema__", "__pydantic_validator__",
        "__pydantic_serializer__", "__pydantic_parent_namespace__", "__pydantic_setattr_handlers__",
    )
)  # fmt: skip
"""Class attributes that are caches, or follow from the others."""
_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_STATELESS = (
    *_LOCKS, weakref.WeakKeyDictionary, weakref.WeakValueDictionary,
    weakref.WeakSet, types.GetSetDescriptorType, types.MemberDescriptorType,
)  # fmt: skip
_DICT_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
DYNAMIC = frozenset(("globals", "eval", "exec"))
_EVALUATING = DYNAMIC | {"query", "evaluate", "locals"}
_IN_QUERY = re.compile(r"@(\w+)")
_CONTAINERS: set[type] = {tuple, list, dict, set, frozenset, types.SimpleNamespace, OrderedDict, defaultdict}
_HEAP_TYPE = 1 << 9
_ABSENT = object()


class UnstableError(Exception):
    """A value has no hash that holds in another run. `path` names the places that lead to it, outermost first."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.path: list[str] = []

    def __str__(self) -> str:
        return f"{', '.join(self.path) or 'it'} is or contains {self.args[0]}, which has no stable hash"


class SessionBoundError(UnstableError):
    """The value is a reference or handle, which ends with the cluster."""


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


def _is_imported(value: Any) -> bool:
    """Whether a worker imports a module, function or class, rather than receiving it."""
    try:
        return is_importable(value)
    except Exception:
        return False


def _part(value: Any, step: Any) -> Any:
    """An attribute or item whose reading runs no code, and so can show nothing else of the value."""
    kind: Any = type(value)
    if type(step) is tuple:
        return value.get(step[0], _ABSENT) if kind is dict else _ABSENT
    if issubclass(kind, ModuleType):
        own = version_of(value.__name__) is None and step != "__dict__"
        return vars(value).get(step, _ABSENT) if own else _ABSENT
    if kind is not types.SimpleNamespace and (kind.__getattribute__ is not object.__getattribute__ or callable(value)):
        return _ABSENT
    if any(hasattr(type(vars(base).get(step)), "__get__") for base in kind.__mro__):
        return _ABSENT
    try:
        return object.__getattribute__(value, "__dict__").get(step, _ABSENT)
    except AttributeError:
        return _ABSENT


class Fingerprinter:
    """Hashes values that do not change meanwhile. `substitute(value)` gives what to hash in place of one of ftray's own
    objects, or NotImplemented; it may raise UnstableError. `is_cache(module, name)` tells the globals of imported
    modules whose values say nothing about a worker's. Without `follows`, what a worker imports counts by name, and
    nothing is unstable."""

    def __init__(
        self,
        substitute: Callable[[Any], Any] = lambda value: NotImplemented,
        is_cache: Callable[[str, str], bool] = lambda module, name: False,
        follows: bool = True,
    ) -> None:
        self._substitute = substitute
        self._is_cache = is_cache
        self._follows = follows
        self._ambient = False
        """Inside what a worker imports."""
        self._foreign = 0
        """The number of installed packages' objects that it is inside, there."""
        self._done: dict[tuple[int, bool], tuple[bytes, Any]] = {}
        """By identity; the value is kept so that its id is not reused."""
        self._open: dict[int, int] = {}
        """The values that are being hashed, and their depths."""
        self.classes: list[type] = []
        """The user's classes that were met."""
        self.sources = Sources(self._version_of)
        self.strings = self.sources.strings
        self.names: set[str] = set()
        """The strings and the names in the user's code."""
        self.calls_hash = False
        """Whether the user's code uses the built-in `hash`, other than in a `__hash__` method."""
        self.parts: dict[str, bytes] = {}
        """The hashes of the variables that it uses, each before those that lead to it."""
        self.bodies: dict[str, bytes] = {}
        """The hashes of the bytecode of the user's functions that were met, by module and name."""
        self.roots: dict[tuple[str, ...], bool] = {}
        """What the value uses of imported modules, as references (`outline.py`), and whether it only calls each."""

    def _version_of(self, module: str) -> str | None:
        return version_of(module)

    def digest(self, value: Any, where: str = "") -> bytes:
        """Raises UnstableError, whose path starts with `where`. A function counts as far as a call can tell."""
        try:
            return combine(self._at(where, value, called=not where))
        except RecursionError:
            raise UnstableError("a structure that is nested too deeply") from None

    def _at(self, where: str, value: Any, called: bool = False) -> bytes:
        try:
            return self._encode(value, called)
        except UnstableError as error:
            if where:
                error.path.insert(0, where)
            raise

    def _encode(self, value: Any, called: bool = False) -> bytes:
        kind = type(value)
        if kind in SCALARS or ((kind is tuple or kind is list) and SCALARS.issuperset(map(type, value))):
            return encode_plain(value)
        if kind is FunctionType or issubclass(kind, type):
            return self._definition(value, called)
        if self._follows and not self._ambient:
            return self._once(value)
        foreign = self._ambient and kind not in _CONTAINERS and self._version_of(str(kind.__module__)) is not None
        self._foreign += foreign
        try:
            return self._once(value)
        except (UnstableError, RecursionError) as error:
            if self._follows and (isinstance(error, SessionBoundError) or self._foreign > foreign):
                raise
            return class_name(kind).encode()  # A worker makes its own, from source that the evidence covers.
        finally:
            self._foreign -= foreign

    def _once(self, value: Any) -> bytes:
        identity = id(value)
        kind = type(value)
        if (done := self._done.get((identity, self._ambient))) is not None:
            return done[0]
        if (depth := self._open.get(identity)) is not None:
            name = value.__qualname__ if kind is FunctionType or isinstance(value, type) else ""
            return f"^{len(self._open) - depth} {name!a}".encode()
        self._open[identity] = len(self._open)
        foreign = self._foreign
        if kind is FunctionType or issubclass(kind, type):
            self._foreign = 0  # Code in a wrapper has globals of its own.
        try:
            encoded = b"@" + combine(*self._parts(value, kind))
        except UnstableError, RecursionError, MemoryError:
            raise
        except Exception as error:
            raise UnstableError(f"a {kind.__qualname__} ({type(error).__name__}: {error})") from None
        finally:
            del self._open[identity]
            self._foreign = foreign
        self._done[identity, self._ambient] = encoded, value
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
        found = self._library_object(value, kind) or self._known_object(value, kind) or self._data(value, kind)
        return found or self._pickled(value, kind)

    # --- code ---------------------------------------------------------------------------------------------------------

    def _function(self, function: FunctionType) -> list[bytes]:
        """Encodes a function without its docstring and annotations."""
        code = function.__code__
        variables = function.__globals__
        module = str(variables.get("__name__"))
        version = self._version_of(module)
        parts = self._tagged("function", (function.__name__, version))
        if version is not None:
            self._root((module,), False)
            parts += self._tagged("of", (module, code.co_qualname))
            public = str(function.__module__), function.__qualname__
            if find_by_name(module, code.co_qualname) is function:
                return parts
            if self._version_of(public[0]) is not None and find_by_name(*public) is function:  # its package's wrapper
                return parts + self._tagged("as", (public, self._version_of(public[0])))
        return parts + self._body(function, version is None)

    def _body(self, function: FunctionType, own: bool) -> list[bytes]:
        """Encodes a function. `own` says that it is the user's, unlike a library's wrapper around the user's."""
        code = function.__code__
        user = function.__name__
        summary = summarize(code)
        parts = [summary.digest, self._at("a default", (function.__defaults__, function.__kwdefaults__))]
        parts.append(self._at(f"an attribute of {user}", vars(function)))
        hidden = not summary.names.isdisjoint(_EVALUATING)  # A string may use any part of a variable.
        for name, cell in zip(code.co_freevars, function.__closure__ or ()):
            try:
                contents = cell.cell_contents
            except ValueError:
                parts.append(b"empty")
                continue
            uses = [use for use in summary.variables if use.chain[0] == name]
            for use in uses if uses and not hidden else [Use((name,), False)]:
                parts.append(self._used(use, contents, "", f"the variable %r of {user}"))
        if not own:
            return parts
        if user != "<lambda>":
            self.bodies[f"{function.__module__}:{code.co_qualname}"] = summary.digest
        return parts + self._globals_of(function, summary, hidden)

    def _globals_of(self, function: FunctionType, summary: Summary, hidden: bool) -> list[bytes]:
        """Encodes the globals that a function uses, and notes its imports. `hidden`: it evaluates strings."""
        variables = function.__globals__
        user = function.__name__
        parts = []
        module = str(variables.get("__name__"))
        self.strings.update(summary.strings)
        self.names.update(summary.names)
        named = [name for text in sorted(summary.strings) for name in _IN_QUERY.findall(text)] if hidden else []
        for use in (*summary.globals, *(Use((name,), False) for name in named)):
            if (name := use.chain[0]) not in variables:
                self.calls_hash |= name == "hash" and user != "__hash__"
                parts.append(self._whole_module(module) if name in DYNAMIC else b"builtin")
                continue
            value = variables[name]
            whole = hidden and (
                not isinstance(value, ModuleType) or any(x.chain[0] in DYNAMIC for x in summary.globals)
            )
            home = module if self._ambient else ""
            parts.append(self._used(Use((name,), False) if whole else use, value, home, f"the global %r of {user}"))
        for level, use in summary.imported:
            with suppress(ImportError, ValueError):
                name = resolve_name("." * level + use.chain[0], variables.get("__package__"))
                self._root((name, *takewhile(lambda step: type(step) is str, use.chain[1:])), use.called)
        return parts

    def _used(self, use: Use, value: Any, home: str, where: str) -> bytes:
        """Follows attributes and keys, so that only the part that is used counts. `home` is the imported module that
        has the variable, if it does not travel."""
        chain = use.chain
        used = 1
        source = (home, chain[0]) if home else None
        while used < len(chain):
            if type(value) is dict and chain[used] == "get" and type(chain[-1]) is tuple and used == len(chain) - 2:
                chain = (*chain[:used], chain[-1])
            if (inner := _part(value, chain[used])) is _ABSENT:
                break
            if isinstance(value, ModuleType):
                source = (value.__name__, chain[used]) if _is_imported(value) else None
            elif source is not None and self._is_cache(*source):
                break
            value = inner
            used = used + 1
        called = use.called and used == len(use.chain)
        if source is not None:
            self._root(source, called)
            if not self._follows or (not callable(value) and self._is_cache(*source)):
                return b"by name"
        name = "".join(f".{step}" if type(step) is str else f"[{step[0]!r}]" for step in chain[:used])[1:]
        before, self._ambient = self._ambient, self._ambient or source is not None
        try:
            encoded = self._at(where.replace("%r", repr(name), 1), value, called)
        finally:
            self._ambient = before
        self.parts[name] = combine(self.parts.pop(name, b""), encoded)
        return encoded

    def _root(self, reference: tuple[str, ...], called: bool) -> None:
        if not self._ambient:
            self.roots[reference] = called and self.roots.get(reference, True)

    def _definition(self, value: Any, called: bool) -> bytes:
        """A function or class."""
        module = str(value.__module__)
        if self._ambient or self._version_of(module) is not None or not _is_imported(value):
            encoded = self._once(value)
        else:
            self._root((module, value.__qualname__.partition(".")[0]), called)
            if not self._follows:
                return b"by name"
            self._ambient = True
            try:
                encoded = self._once(value)
            finally:
                self._ambient = False
        if called or type(value) is not FunctionType or self._version_of(module) is not None:
            return encoded
        return combine(encoded, self._encode(value.__doc__), self._optional(lambda: value.__annotations__))

    def _optional(self, get: Callable[[], Any]) -> bytes:
        """What most code never reads, and so must not prevent a hash."""
        try:
            return self._encode(get())
        except UnstableError, NameError:
            return b"opaque"

    def _whole_module(self, module: str) -> bytes:
        self._root((module,), False)
        return combine(ascii(module).encode(), self.sources.digest([(module, True)]) if self._follows else b"")

    def _class(self, kind: type) -> list[bytes]:
        module = str(kind.__module__)
        name = kind.__qualname__
        version = self._version_of(module)
        compiled = not kind.__flags__ & _HEAP_TYPE
        if version is not None and (compiled or find_by_name(module, name) is kind):
            self._root((module,), False)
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
        return parts + self._description(kind)

    def _description(self, kind: type) -> list[bytes]:
        """What code may read of a class, though it is not among its attributes."""
        if isinstance(fields := vars(kind).get("__annotations__") or vars(kind).get("__pydantic_fields__"), dict):
            self.names.update(map(str, fields))
        text = vars(kind).get("__doc__")
        generated = not isinstance(text, str) or text.startswith(f"{kind.__name__}(")  # from a dataclass's defaults
        found = [self._encode(None if generated else text)]
        found.append(self._optional(lambda: getattr(kind, "__struct_defaults__", None)))
        found.append(self._optional(lambda: kind.__annotations__))
        return found

    def _method(self, method: Any) -> list[bytes]:
        owner = method.__self__
        name = getattr(method, "__name__", "")
        if owner is None or isinstance(owner, ModuleType):
            return self._tagged("builtin", (method.__qualname__, owner))
        for module in ("random", "numpy.random"):  # Their functions are methods of a generator with a random seed.
            if find_by_name(module, name) is method:
                return self._tagged("builtin", (name, sys.modules[module]))
        return self._tagged("method", (getattr(method, "__func__", name), owner))

    # --- other objects ------------------------------------------------------------------------------------------------

    def _library_object(self, value: Any, kind: type) -> list[bytes] | None:
        """Objects whose pickles differ in each run, or depend on the layout of their data."""
        if self._foreign > 1 and kind in _LOCKS:
            raise UnstableError("a lock")  # What has one is a client or the like, and no data.
        if (form := canonical_form(value, kind, self._ambient)) is not None:
            return self._tagged("essence", (kind, *form))  # Stored keys contain this tag.
        return None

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
        numpy = sys.modules["numpy"]
        if kind is numpy.ndarray or kind is numpy.memmap:
            parts = self._tagged("array", (kind, value.dtype, value.shape))
            if value.dtype.names:  # the padding between fields is arbitrary
                return parts + self._tagged("fields", [value[name] for name in value.dtype.names])
            if value.dtype.hasobject:
                return [*parts, self._encode(value.ravel().tolist())]
            return [*parts, xxh3_128_digest(numpy.ascontiguousarray(value).reshape(-1).view("u1"))]
        if not kind.__module__.startswith("pandas"):
            return None
        pandas = sys.modules["pandas"]
        if kind is pandas.DataFrame:
            columns = [column.array for _, column in value.items()]
            return self._tagged("frame", (kind, value.columns, value.index, value.attrs, columns))
        if kind is pandas.Series:
            return self._tagged("series", (kind, value.name, value.index, value.attrs, value.array))
        return None

    def _pickled(self, value: Any, kind: type) -> list[bytes]:
        reduce = copyreg.dispatch_table.get(kind)
        if reduce is None and has_numpy_pickle(kind) and (attributes := array_attributes(value)):
            return [*self._reduced(value, value.__reduce__()), self._encode(attributes)]
        # Protocol 4 gives buffers as bytes.
        return self._reduced(value, reduce(value) if reduce is not None else reduce_by_content(value, PROTOCOL - 1))

    def _reduced(self, value: Any, reduced: Any) -> list[bytes]:
        kind = type(value)
        if isinstance(reduced, str):  # pickled by name, such as a cached function
            if hasattr(value, "__wrapped__"):
                return self._tagged("wrapper", (kind, value.__wrapped__))
            module = getattr(value, "__module__", None) or kind.__module__
            own = getattr(value, "__dict__", None) if self._version_of(module) is None else sys.modules.get(module)
            return self._tagged("named", (kind, reduced, own))
        parts = [list(part) if index in (3, 4) and part is not None else part for index, part in enumerate(reduced)]
        return self._tagged("object", (kind, *parts))  # Parts 3 and 4 were iterators of its items.


# --- tasks with a `checkpoint_version` --------------------------------------------------------------------------------


def inputs_of(function: Any) -> tuple[Any, ...]:
    """The module of a function, and the values in its closure."""
    return getattr(function, "__module__", None), *closure_values(function)


class VersionedFingerprinter(Fingerprinter):
    """Hashes for a task whose version stands for all code. Functions, classes and modules count by name; a lambda has
    none. Data still counts: arguments, and the values in a closure, since several closures share one name."""

    def _definition(self, value: Any, called: bool) -> bytes:
        if value.__name__ == "<lambda>":
            return self._once(value)
        if type(value) is not FunctionType and value not in self.classes:
            self.classes.append(value)
        return class_name(value).encode(errors="replace") + (self._once(value) if type(value) is FunctionType else b"")

    def _function(self, function: FunctionType) -> list[bytes]:
        if function.__name__ == "<lambda>":
            return self._body(function, own=False)
        return self._tagged("function", inputs_of(function))

    def _whole_module(self, module: str) -> bytes:
        return ascii(module).encode()
