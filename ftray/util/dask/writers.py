"""Decides where the writes of Dask's and xarray's writers run, and whether they may be repeated.

Role: rewrites compiled graphs. Dask takes a scheduler that it does not know for one with threads, and even its own
cluster assumes that all workers share the program's files.

| target | the write runs |
| --- | --- |
| is in the program's memory, or cannot be pickled | in the program |
| a local file that only some nodes see | on those nodes, or else in the program |
| any other | anywhere |

A write that appends is never retried, since a part of it may have been done. A write with a rule of its own becomes a
task of its own, so that the work before it still runs anywhere, and is retried.

Reads of Zarr arrays are placed too, because Zarr takes a chunk that it cannot find for one of fill values.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ftray.base.wire.placement import NODE_ID_LABELS
from ftray.util.dask.compiler import Function, Slot
from ftray.util.dask.graph import Key, Node
from ftray.util.dask.programs import Call, as_list, load_importable
from ftray.util.dask.targets import Access, Folders, Survey, check_paths, survey

APPENDED = (
    "The task appends to its target, so ftray has not run it again, whatever max_retries says. The target may have a "
    "part of its rows: write it anew"
)
_TARGETS: dict[str, int | slice | str | None] = {
    "load_store_chunk": 1,
    "store_chunk": 1,
    "load_chunk": 0,
    "_finalize_store": 1,
    "_write_csv": 1,
    "_to_textfiles_chunk": 1,
    "write_json_partition": 1,
    "_write_avro_part": 1,
    "save": 0,
    "write_metadata": slice(2, 4),
    "write_partition": slice(1, 3),
    "_to_sql_chunk": "uri",
    "ToParquetFunctionWrapper": "self",
    "_pd_to_hdf": None,
}
"""The writers of the libraries, and the argument that is their target. None: only one process may open the file."""
_READERS = ("getter", "getter_nofancy", "getter_inline")
_STORES = ("load_store_chunk", "store_chunk")
_THREAD_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_LISTS = ("_identity_cast", "to_container", "as_list")


class _Write(NamedTuple):
    number: int
    """That of the call."""
    name: str
    target: Any
    appends: bool
    is_bound: bool
    """Whether it runs in the program whatever its target is, as it does with a lock of threads."""


class Writers:
    """The writes of one graph."""

    def __init__(self, graph: dict[Key, Node]) -> None:
        self._graph = graph
        self._writes: dict[Key, list[_Write]] = {}
        self._reads: dict[Key, list[Any]] = {}
        self._latest_list: list[Any] = []
        self._surveys: dict[int, Survey] = {}

    def on_call(self, key: Key, number: int, function: Function, operands: list[Any], names: tuple[str, ...]) -> None:
        """Notes a compiled call of a library's function."""
        name = function.name
        if name in _READERS:
            self._reads.setdefault(key, []).append(operands[0])
        elif name in _LISTS:
            self._latest_list = operands
        elif name in ("apply", "_extra_deps") and getattr(operands[0], "__module__", "").startswith("dask."):
            inner = getattr(operands[0], "__name__", "")
            if inner in ("_to_sql_chunk", "write_metadata", "write_partition"):
                name = inner
                operands = self._latest_list if name != "_to_sql_chunk" else operands
        if name not in _TARGETS:
            return
        where = _TARGETS[name]
        named = {"self": function.value, **dict(zip(reversed(names), reversed(operands)))}
        target = named.get(where) if isinstance(where, str) else None if where is None else operands[where]
        is_bound = where is None or any(isinstance(each, _THREAD_LOCKS) for each in operands)
        appends = named.get("if_exists") == "append" or (
            type(target).__name__ == "OpenFile" and "a" in getattr(target, "mode", "")
        )
        self._writes.setdefault(key, []).append(_Write(number, name, target, appends, is_bound))

    def place(self, folders: Folders, options: dict[Key, dict[str, Any]]) -> None:
        """Changes the graph, and the options of its keys."""
        shared: dict[Any, dict[str, Any]] = {}

        def apply(key: Key, access: Access) -> None:
            node = self._graph[key]
            node.in_program = access.node_ids == ()
            if node.appends or access.node_ids:
                rules = options.get(key, {}) | _rules(node.appends, access.node_ids)
                options[key] = shared.setdefault(repr(rules), rules)
            if access.paths:
                _check_first(node, access.paths)

        for key in self._writes | self._reads:
            node = self._graph[key]
            writes = self._writes.get(key, [])
            targets = [self._survey_target(node, write) for write in writes]
            sources = [each for read in self._reads.get(key, ()) if (each := self._survey(node, read)) and each.is_zarr]
            node.appends = any(write.appends for write in writes)
            has_rule = node.appends or folders.access_to(targets, []).node_ids is not None
            if has_rule and (head := _split(self._graph, key, writes[0].number)) is not None:
                if key in options:
                    options[head] = options.pop(key)
                apply(head, folders.access_to([], sources))
                sources = []
            apply(key, folders.access_to(targets, sources))

    def _survey_target(self, node: Node, write: _Write) -> Survey:
        found = self._survey(node, write.target, write.name)
        if found is None:
            _check_when_known(node, write)
        return Survey(is_bound=True) if write.is_bound else found or Survey()

    def _survey(self, node: Node, operand: Any, writer: str = "") -> Survey | None:
        """None if another task computes the operand."""
        if type(operand) is Slot:
            source = self._graph[_key_of(node, operand)] if operand < 0 else None
            if source is None or not source.is_constant:
                return None
            operand = source.data
        if id(operand) not in self._surveys:
            self._surveys[id(operand)] = survey(_with_paths(writer, operand))
        return self._surveys[id(operand)]


def _with_paths(name: str, target: Any) -> Any:
    """The target, with its file as a path that `survey` recognises although the file may not exist yet."""
    if name == "_to_sql_chunk":
        scheme, _, path = str(target).partition(":///")
        return Path(path.partition("?")[0]) if path and scheme.startswith(("sqlite", "duckdb")) else None
    if type(target).__name__ == "OpenFile" and "file" in target.fs.protocol:
        return Path(target.path)
    return Path(target) if name == "save" and isinstance(target, str) else target


def _rules(appends: bool, node_ids: tuple[str, ...] | None) -> dict[str, Any]:
    rules: dict[str, Any] = {"max_retries": 0, "retries": 0, "speculative": False} if appends else {}
    if node_ids:
        rules["label_selector"] = {NODE_ID_LABELS[0]: f"in({','.join(node_ids)})"}
    return rules


# --- changes of programs ----------------------------------------------------------------------------------------------


def _key_of(node: Node, slot: int) -> Key:
    return node.inputs[-1 - slot]


def _split(graph: dict[Key, Node], key: Key, first: int) -> Key:
    """Moves the calls before the call `first` to a new node, and returns its key. None if there are no such calls."""
    node = graph[key]
    _, calls, outputs, user_calls_end = node.compiled
    if not first:
        return None
    head_key = ("before-write", key)
    later = {*outputs, *(slot for call in calls[first:] for slot in _slots_in(call))}
    passed = sorted(slot for slot in later if 0 <= slot < first)
    kept = [slot for slot in later if slot < 0]
    earlier = {slot for call in calls[:first] for slot in _slots_in(call)}
    stores = len(node.inputs) - len(node.needs)
    head_inputs = [-1 - n for n in range(len(node.inputs)) if n < stores or -1 - n in earlier or -1 - n not in later]
    to_head = {slot: -1 - n for n, slot in enumerate(head_inputs)} | {n: n for n in range(first)}
    head = Node(tuple(_key_of(node, slot) for slot in head_inputs[stores:]), node.run, internal=True)
    head.shuffle = node.shuffle
    pack: Call = as_list, (None,) * len(passed), tuple(enumerate(passed)), ()
    head.program = key, [*(_moved(call, to_head) for call in calls[:first]), pack], (first,), user_calls_end
    graph[head_key] = head

    to_tail = {slot: -2 - n for n, slot in enumerate(kept)} | {slot: n for n, slot in enumerate(passed)}
    to_tail |= {number: number - first + len(passed) for number in range(first, len(calls))}
    takes: list[Call] = [(operator.getitem, (None, n), ((0, -1),), ()) for n in range(len(passed))]
    tail = [*takes, *(_moved(call, to_tail) for call in calls[first:])]
    node.needs = (head_key, *(_key_of(node, slot) for slot in kept))
    node.shuffle = None
    node.program = key, tail, tuple(to_tail[slot] for slot in outputs), 0
    return head_key


def _slots_in(call: Call) -> list[int]:
    return [slot for _, slot in call[2]] + ([call[0]] if type(call[0]) is int else [])


def _moved(call: Call, slots: Mapping[int, int]) -> Call:
    function, args, holes, names = call
    moved = tuple((position, slots[slot]) for position, slot in holes)
    return slots[function] if type(function) is int else function, args, moved, names


def _all_inputs(count: int) -> tuple[tuple[int, int], ...]:
    return tuple((number, -1 - number) for number in range(count))


def _check_first(node: Node, paths: tuple[str, ...]) -> None:
    program = node.compiled
    count = len(node.inputs)
    calls: list[Call] = [(check_paths, (paths,), (), ()), (program, (None,) * count, _all_inputs(count), ())]
    node.program = program[0], calls, (1,), len(calls) if program[3] else 0


def _check_when_known(node: Node, write: _Write) -> None:
    if write.name in _STORES:
        calls = node.compiled[1]
        function, *rest = calls[write.number]
        function = load_importable(function) if type(function) is bytes else function
        calls[write.number] = (partial(_store_unless_lost, function), *rest)  # type: ignore[assignment]


def _store_unless_lost(store: Callable[..., Any], block: Any, target: Any, /, *args: Any, **kwargs: Any) -> Any:
    if survey(target).is_bound:
        raise ValueError(
            f"the target of `store` is a {type(target).__name__} that another task has made in its memory, so each "
            "write would change only a copy. Make the target in the program, or store into a file"
        )
    return store(block, target, *args, **kwargs)
