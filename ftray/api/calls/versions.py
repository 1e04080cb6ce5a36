"""Sends the variables of a remote function that have changed since its export (`redefinitions.py`).

Role: shell. A function is exported once. The values of the variables that have changed between two calls make a
*piece*: a pickle that refers to the holders in earlier pieces, of which the export is the first. Each call carries the
pieces that still count in a hidden keyword argument, so retries, lineage and reference counting need nothing new. The
worker assigns the values in its one copy of the function (`worker/execution/variables.py`).

Checkpointed and traced calls, and those of durable actors, are named by their exported code. So they export the whole
function after each change. So does a change from which tasks may have filled a cache, such as a model's path.

Rejected: loading a new copy of the function after each change (that resets what tasks keep in its other variables).
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from io import BytesIO
from types import FunctionType
from typing import TYPE_CHECKING, Any

from ftray.api.calls.arguments import serialize_code, serialize_watched
from ftray.api.calls.redefinitions import Variable, Watch, is_plain_record, keys_of, watch_of
from ftray.api.objects import put
from ftray.base.ids import content_hash
from ftray.base.serialization.codec import attempt, serialize_function
from ftray.base.serialization.pickler import ValuePickler
from ftray.base.serialization.reached_code import UNBOUND
from ftray.exceptions import SerializationError
from ftray.owner.shell.objects.call_sites import call_site
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.tasks.records import FunctionInfo
from ftray.worker.execution.variables import with_holders

if TYPE_CHECKING:
    from ftray.features.core import Core

PIECE_BYTES_MAX = 4 << 10
"""A larger piece is an object of its own, which a worker fetches once."""
PIECES_MAX = 32
"""Beyond this, all changed variables are pickled again as one piece."""


class _Piece:
    def __init__(self) -> None:
        self.id = b""
        """Empty for the export."""
        self.variant: Any = None
        self.number = 0
        """Later pieces have higher ones."""
        self.data: Any = None
        self.refs: list[ObjectRef[Any]] = []
        self.needs: set[_Piece] = set()
        """The earlier pieces that it refers to, directly or not."""
        self.holders: dict[int, tuple[int, Any, list[Any]]] = {}
        """By id: the index, the holder, and its keys."""
        self.hidden_code: list[Any] = []
        """The functions and classes that only the pickler has found, as in an object of a library."""


class _Later:
    """Is pickled as the reduction that a function returns when its turn comes."""

    def __init__(self, reduce: Callable[[], Any]) -> None:
        self._reduce = reduce

    def __reduce__(self) -> Any:
        return self._reduce()


class _ListingPickler(ValuePickler):
    """Appends the holders that the pickle contains, and makes the watch follow all code in it. With a `salt`, workers
    load the pickle even if they have an equal one."""

    def __init__(self, watch: Watch, salt: bytes = b"") -> None:
        self._salt = salt
        self.piece = _Piece()
        self.file = BytesIO()
        self._watch = watch
        super().__init__(self.file)

    def dump(self, value: Any) -> None:
        self._dump_once(_Later(lambda: (with_holders, (value, _Later(self._list_holders), self._salt))))

    def _dump_once(self, value: Any) -> None:
        try:
            super().dump(value)
        finally:
            self.clear_memo()  # It refers to this pickler, and that cycle would keep the values.

    def _list_holders(self) -> Any:
        watch, piece = self._watch, self.piece
        memo = self.memo.copy()
        piece.hidden_code = watch.add_pickled(memo)
        # An instance that is compared by identity may become the value of a variable later.
        is_listed: Any = cache(lambda kind: kind.__eq__ is object.__eq__ and is_plain_record(kind))
        instances = sorted(entry for entry in memo.values() if is_listed(type(entry[1])))
        holders = {} if watch.is_empty() else watch.holders | {id(each): each for _, each in instances}
        copies: list[Any] = []
        for key, holder in holders.items():
            if id(copy := self.globals_ref.get(key, holder)) in memo:
                is_data = copy is holder and not issubclass(type(holder), FunctionType | type)
                piece.holders[key] = len(copies), holder, keys_of(holder) if is_data else watch.shapes.get(key, [])
                copies.append(copy)
        return list, (copies,)


class _ChangePickler(_ListingPickler):
    """Leaves out the references, and the holders that are `shared` with earlier pieces."""

    def __init__(self, watch: Watch, shared: dict[int, _Piece], values: list[Any]) -> None:
        super().__init__(watch)
        self._shared = shared
        self._values = values

    def dump(self, value: Any) -> None:
        """`value` is the function, which only serves to explain an error."""
        self._dump_once((self._values, _Later(self._list_holders)))

    def persistent_id(self, value: Any) -> Any:
        if (earlier := self._shared.get(id(value))) is not None:
            self.piece.needs |= earlier.needs | {earlier}
            return earlier.id, earlier.holders[id(value)][0]
        if type(value) is ObjectRef:
            self.piece.refs.append(value)
            return None, len(self.piece.refs) - 1
        return () if value is UNBOUND else None

    def reducer_override(self, obj: Any) -> Any:
        parts = super().reducer_override(obj)
        if type(obj) is FunctionType and parts is not NotImplemented and id(scope := obj.__globals__) in self._shared:
            make, (code, _, *others), (attributes, slots), *rest = parts
            used = slots["__globals__"].items()
            slots["__globals__"] = {name: each for name, each in used if (id(scope), name) not in self._watch.variables}
            return make, (code, scope, *others), (attributes, slots), *rest
        return parts


class _Sent:
    """What the workers get for one state of a function's variables."""

    def __init__(self, watch: Watch, export: _Piece, assigned: dict[Any, Any], id: bytes) -> None:
        self.variables = watch.variables
        self.root = watch.root
        self.export = export
        self.assigned: dict[Any, tuple[_Piece, _Piece, int]] = assigned
        """By variable: the piece of its holder, the piece of its value, and the index there."""
        self.id = id
        used = {each for entry in assigned.values() for each in entry[:2]}
        self.pieces = sorted(used.union([export], *[each.needs for each in used]), key=lambda each: each.number)

    def argument(self) -> Any:
        """What each call must carry. None if nothing has changed."""
        if not self.assigned:
            return None
        pieces = self.pieces[1:]
        table = {
            (home.id, home.holders[holder_id][0], key): (piece.id, index)
            for (holder_id, key), (home, piece, index) in self.assigned.items()
        }
        plan = pickle.dumps(([each.id for each in pieces], table))
        return plan, *[(each.data, *each.refs) for each in pieces]

    def followed(self, function: Any, watch: Watch) -> _Sent:
        """The state that `watch` has found. Raises SerializationError."""
        pieces = self.pieces if len(self.pieces) <= PIECES_MAX else [self.export]
        homes = _homes(watch, pieces)
        shared = {}
        for key, home in homes.items():
            _, holder, keys = home.holders[key]
            if type(holder) is not dict and key in watch.shapes:
                watch.add_attributes(holder, keys)
            if type(holder) is not dict or watch.shapes.get(key, keys) == keys:  # Only a new copy has the right order.
                shared[key] = home
        try:
            return self._with(function, watch, shared, self._changed(watch, shared, pieces))
        except SerializationError:  # The items of a holder are now sent one by one, without the caches among them.
            shared |= {key: homes[key] for key in homes.keys() - shared.keys() if attempt(watch.holders[key])[0]}
            changed = self._changed(watch, shared, pieces)
            wanted = [each for each in changed if not (attempt(each.value)[0] and watch.is_cache(each))]
            return self._with(function, watch, shared, wanted)

    def _changed(self, watch: Watch, shared: dict[int, _Piece], pieces: list[_Piece]) -> list[Variable]:
        homes = _homes(watch, self.pieces)
        return [
            each
            for key, each in watch.variables.items()
            if key[0] in shared
            and (
                key not in self.variables
                or not self.variables[key].is_current()
                or homes[key[0]] is not shared[key[0]]
                or any(inner not in shared for inner in each.inner)
                or (key in self.assigned and self.assigned[key][1] not in pieces)
            )
        ]

    def _with(self, function: Any, watch: Watch, shared: dict[int, _Piece], changed: Iterable[Variable]) -> _Sent:
        kept = self.assigned.items()
        assigned = {key: each for key, each in kept if key in watch.variables and shared.get(key[0]) is each[0]}
        values = {(id(each.holder), each.key): each.value for each in changed}
        if not values:
            return _Sent(watch, self.export, assigned, self.id)
        pickler = _ChangePickler(watch, shared, list(values.values()))
        data, _ = serialize_function(function, (pickler.file, pickler))
        piece = pickler.piece
        piece.id = content_hash(b"".join((self.id, data, *[each._id for each in piece.refs])))
        piece.number = self.pieces[-1].number + 1
        piece.data = data if len(data) <= PIECE_BYTES_MAX else put(memoryview(data))
        assigned |= {key: (shared[key[0]], piece, index) for index, key in enumerate(values)}
        return _Sent(watch, self.export, assigned, piece.id)


def _homes(watch: Watch, pieces: list[_Piece]) -> dict[int, _Piece]:
    """The latest piece that has a copy of each holder."""
    return {key: each for each in pieces for key in watch.holders.keys() & each.holders.keys()}


class Snapshot:
    """A remote function as it is between two changes of what it reads. All its option sets share the snapshot."""

    def __init__(self, core: Core, function: Any, earlier: Snapshot | None) -> None:
        core.functions.note_use(function)
        self._function = function
        watch = earlier.watch if earlier else None
        self._sent: _Sent | None = watch.sent if watch else None
        hidden_code = [code for each in self._sent.pieces for code in each.hidden_code] if self._sent else []
        self.watch: Watch | None = watch_of(function, core.runtime.config, watch, hidden_code)
        self.changes: Any = None
        """The hidden argument of each call."""
        self.of_checkpoints: dict[Any, Any] = {}
        self._infos: dict[Any, FunctionInfo] = {}
        self.exported: dict[Any, FunctionInfo] = dict(earlier.exported) if earlier else {}
        """The latest export of each variant, also by earlier snapshots."""

    def is_current(self) -> bool:
        return self.watch is None or self.watch.is_current()

    def info(self, core: Core, variant: Any, runner: Any) -> FunctionInfo:
        """What the calls name as their function. In a job with checkpoints, `runner` is exported in place of the
        function, once for each `variant`. Raises SerializationError or ValueError."""
        if variant not in self._infos:
            watch, outbox, name = self.watch, core.outbox, self._function.__name__
            sent, self._sent = self._sent, None
            code = runner or self._function
            if watch is None or outbox is not None or (runner is not None and runner.site):
                info = self._export(core, variant, *serialize_watched(core, code, name, watch))
                if outbox is not None:
                    outbox.on_exported(info.function_id, self._function, runner is not None)
            elif sent is not None and sent.export.variant == variant and sent.root.is_current():
                info = self._follow(core, variant, code, watch, sent)
            else:
                info = self._export_listed(core, variant, code, watch)
            self._infos[variant] = info
        return self._infos[variant]

    def _follow(self, core: Core, variant: Any, code: Any, watch: Watch, sent: _Sent) -> FunctionInfo:
        if watch.outdates_a_cache(sent.variables):  # Emptying only the cache would leave flags such as `is_loaded`.
            with suppress(SerializationError, ValueError):
                return self._export_listed(core, variant, code, watch, sent.id)
        watch.sent = sent.followed(self._function, watch)
        self.changes = watch.sent.argument()
        return self.exported[variant]

    def _export_listed(self, core: Core, variant: Any, code: Any, watch: Watch, salt: bytes = b"") -> FunctionInfo:
        pickler = _ListingPickler(watch, salt)
        name = self._function.__name__
        info = self._export(core, variant, *serialize_code(core, code, name, (pickler.file, pickler)))
        pickler.piece.variant = variant
        watch.sent = _Sent(watch, pickler.piece, {}, info.function_id)
        if watch.is_empty():
            self.watch = None
        return info

    def _export(self, core: Core, variant: Any, info: FunctionInfo, data: bytes) -> FunctionInfo:
        before = self.exported.get(variant) or self.exported.get(None)
        if before is not None and before.function_id == info.function_id:
            return before
        core.functions.export(info, data, droppable=True)
        info.first_site = call_site()
        if before is not None:
            info.take_estimates(before)
        self.exported[variant] = info
        return info
