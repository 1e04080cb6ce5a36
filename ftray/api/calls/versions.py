"""Sends a remote function again after something that it reads has changed (`redefinitions.py`).

Role: shell. The first version of a function is exported to the GCS. A later one is *attached* to each of its calls, as
hidden keyword arguments of one exported `Carrier`. So a loop that changes a global before each call stores nothing in
the GCS, and keeps one estimate of the run time. Retries, lineage and reference counting treat the version like any
argument. Each large value in it is a *part*: an object of its own, which later versions share.

A small version that serves many calls is exported too, so that these cost what the first version's did. Checkpoints and
durable actors name a call by its exported code, so they export every version.

Rejected: setting the changed globals in the loaded function (what it has cached would then depend on the worker).
"""

from __future__ import annotations

import operator
import pickle
from contextlib import nullcontext, suppress
from functools import cached_property
from io import BytesIO
from typing import Any

from ftray.api.calls.arguments import serialize_code
from ftray.api.calls.redefinitions import Leaf, Watch, watch_of
from ftray.api.objects import put
from ftray.ids import content_hash
from ftray.serialization.codec import deserialize, serialize_function
from ftray.serialization.pickler import ValuePickler
from ftray.tasks.records import FunctionInfo
from ftray.worker.core import Core, get_core
from ftray.worker.execution.class_views import noting_classes
from ftray.worker.execution.functions import LoadedVersion
from ftray.worker.objects.call_sites import call_site
from ftray.worker.objects.refs import ObjectRef
from ftray.worker.runtime.interrupts import interruptible

ATTACHED_BYTES_MAX = 1 << 20
"""A version is exported once its calls have carried this much of it."""
HEADER = "ftray: version"
"""The keyword of a version's id, its references and the ids of its parts. Each pickle has its id as its keyword."""


# --- in the caller ----------------------------------------------------------------------------------------------------


class _Part:
    """The pickle of a large value."""

    def __init__(self, data: bytes) -> None:
        self.id = content_hash(data).hex()
        self._data: bytes | ObjectRef[Any] = data

    def stored(self) -> ObjectRef[Any]:
        if isinstance(data := self._data, bytes):
            data = self._data = put(memoryview(data))
        return data


class _SplittingPickler(ValuePickler):
    """Leaves out the references and the values that have parts, and collects both. `known` is by the values' ids."""

    def __init__(self, known: dict[int, _Part]) -> None:
        self._known = known
        self.parts: dict[str, _Part] = {}
        self.refs: list[ObjectRef[Any]] = []
        self.file = BytesIO()
        super().__init__(self.file)

    def persistent_id(self, value: Any) -> Any:
        if type(value) is ObjectRef:
            self.refs.append(value)
            return len(self.refs) - 1, value._id  # The id makes the version's hash depend on the reference.
        if (part := self._known.get(id(value))) is not None:
            self.parts[part.id] = part
            return part.id
        return None


def _part_of(leaf: Leaf, inline_bytes_max: int) -> _Part | None:
    """None if the value is small, or if it needs the rest of the pickle: code shares its globals with the function."""
    if leaf.part is None or leaf.is_opaque:
        earlier, leaf.part = leaf.part, None
        pickler = _SplittingPickler({})
        with suppress(Exception):  # Pickling the whole function explains the error, if the value is a part of that.
            pickler.dump(leaf.value)
            if pickler.file.tell() > inline_bytes_max and not (pickler.has_code or pickler.refs):
                part = _Part(pickler.file.getvalue())
                leaf.part = earlier if earlier is not None and earlier.id == part.id else part
    found: _Part | None = leaf.part
    return found


class Version:
    """A function that is pickled for attaching. Raises SerializationError."""

    def __init__(self, function: Any, watch: Watch | None, inline_bytes_max: int) -> None:
        leaves = {} if watch is None else watch.leaves
        known = {key: part for key, leaf in leaves.items() if (part := _part_of(leaf, inline_bytes_max))}
        pickler = _SplittingPickler(known)
        self.data, self.id = serialize_function(function, (pickler.file, pickler))
        self._refs = pickler.refs
        self._parts = pickler.parts
        self._is_large = len(self.data) > inline_bytes_max
        self._attached_bytes = 0

    @cached_property
    def _arguments(self) -> dict[str, Any]:
        return {
            HEADER: (self.id, self._refs, list(self._parts)),
            self.id.hex(): _Part(self.data).stored() if self._is_large else self.data,
            **{name: part.stored() for name, part in self._parts.items()},
        }

    def attach(self, kwargs: dict[str, Any]) -> dict[str, Any]:
        self._attached_bytes += len(self.data)
        return kwargs | self._arguments

    @property
    def is_worth_exporting(self) -> bool:
        """An export would pin the references until the process exits, and would store the large values again."""
        return self._attached_bytes > ATTACHED_BYTES_MAX and not (self._refs or self._parts or self._is_large)


class Snapshot:
    """A remote function as it is between two changes of what it reads. All its option sets share the snapshot."""

    def __init__(self, core: Core, function: Any, earlier: Snapshot | None) -> None:
        core.functions.note_use(function)
        self._function = function
        self.watch: Watch | None = watch_of(function, core.runtime.config, earlier.watch if earlier else None)
        self.version: Version | None = None
        """What each call must attach."""
        self.of_checkpoints: dict[Any, Any] = {}
        self._infos: dict[Any, FunctionInfo] = {}
        self.exported: dict[Any, FunctionInfo] = dict(earlier.exported) if earlier else {}
        """The latest export of each variant, also by earlier snapshots."""
        self.exported_id: bytes = earlier.exported_id if earlier else b""
        """The id that the exported function has as a `Version`."""
        self._earlier_version: Version | None = earlier.version if earlier else None

    def is_current(self) -> bool:
        return self.watch is None or self.watch.is_current()

    def info(self, core: Core, variant: Any, runner: Any) -> FunctionInfo:
        """What the calls name as their function. In a job with checkpoints, `runner` is exported in place of the
        function, once for each `variant`. Raises SerializationError or ValueError."""
        if variant not in self._infos:
            if runner is not None or core.runtime.outbox is not None:
                info = self._export(core, variant, runner or self._function)
                if core.runtime.outbox is not None:
                    core.runtime.outbox.on_exported(info.function_id, self._function, runner is not None)
            elif None in self.exported:
                info = self._attach(core)
            else:
                info = self._export_function(core)
            self._infos[variant] = info
        if (version := self.version) is not None and version.is_worth_exporting:
            info = FunctionInfo(version.id, self._function.__name__)
            self._publish(core, None, info, version.data, self.exported[Carrier])
            self._infos[None], self.exported_id, self.version = info, version.id, None
        return self._infos[variant]

    def _export_function(self, core: Core) -> FunctionInfo:
        info = self._export(core, None, self._function)
        self.exported_id = info.function_id
        if self.watch is not None and self.watch.leaves:
            self.exported_id = Version(self._function, self.watch, core.runtime.config.inline_bytes_max).id
            for leaf in self.watch.leaves.values():
                leaf.part = None  # Most functions never change, and would only keep a copy.
        return info

    def _attach(self, core: Core) -> FunctionInfo:
        version = Version(self._function, self.watch, core.runtime.config.inline_bytes_max)
        earlier, self._earlier_version = self._earlier_version, None
        exported = self.exported[None]
        if version.id == self.exported_id:
            return exported
        self.version = earlier if earlier is not None and earlier.id == version.id else version
        if Carrier not in self.exported:
            self._export(core, Carrier, Carrier(self._function.__name__, exported.function_id))
        return self.exported[Carrier]

    def _export(self, core: Core, variant: Any, code: Any) -> FunctionInfo:
        info, data = serialize_code(core, code, self._function.__name__)
        before = self.exported.get(variant) or self.exported.get(None)
        if before is not None and before.function_id == info.function_id:
            return before
        self._publish(core, variant, info, data, before)
        return info

    def _publish(self, core: Core, variant: Any, info: FunctionInfo, data: bytes, before: FunctionInfo | None) -> None:
        core.functions.export(info, data, droppable=True)
        info.first_site = call_site()
        if before is not None:
            info.take_estimates(before)
        self.exported[variant] = info


# --- in the worker ----------------------------------------------------------------------------------------------------


class _JoiningUnpickler(pickle.Unpickler):
    def __init__(self, data: Any, refs: list[ObjectRef[Any]], parts: dict[str, Any]) -> None:
        super().__init__(BytesIO(data))
        self._refs = refs
        self._parts = parts

    def persistent_load(self, name: Any) -> Any:
        return self._parts[name] if isinstance(name, str) else self._refs[name[0]]


class Carrier:
    """Runs the version of a function that each call attaches, and keeps the latest one loaded. `first_id` gives each
    function a carrier of its own."""

    _latest: LoadedVersion | None = None

    def __init__(self, name: str, first_id: bytes) -> None:
        self.__name__ = name
        self._first_id = first_id

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        version_id, refs, part_ids = kwargs.pop(HEADER)
        data = kwargs.pop(version_id.hex())
        parts = {name: kwargs.pop(name) for name in part_ids}
        loaded = self._latest
        if loaded is None or loaded.id != version_id:
            execution = get_core().execution
            with nullcontext() if execution is None else execution.runner.untimed():
                loaded = self._latest = self._load(version_id, data, refs, parts)
            if execution is not None:
                execution.functions.attached[version_id] = loaded
        loaded.classes.restore()
        return _call(loaded.function, *args, **kwargs)

    def _load(self, version_id: bytes, data: Any, refs: list[ObjectRef[Any]], pickles: dict[str, Any]) -> LoadedVersion:
        kept = {} if self._latest is None else self._latest.parts
        parts = {name: kept[name] if name in kept else deserialize(each) for name, each in pickles.items()}
        with noting_classes() as classes:
            function = deserialize(data, load=lambda each: _JoiningUnpickler(each, refs, parts).load())
        get_core().functions.versions.on_loaded(function, bytes(data))
        return LoadedVersion(version_id, function, classes, parts)


_call = interruptible(operator.call)
"""Calls user code in a frame that lets a cancellation interrupt it."""
