"""Joins the steps of a Dask collection into fewer tasks.

Role: rewrites compiled graphs. Dask's workers pass values in memory, so its optimizer leaves many steps apart
whose values would go through ftray's store or driver. Only keys of collections, `(layer, *partition)`, are joined: the
tasks of `dask.delayed` stay as the user wrote them.

A *group* is the steps that run as one task. It returns those of their values that are requested or read outside it.

Rules, in this order:
1. A step joins its readers if they are all in one group, and no parallelism is lost: it is their only input, or they
   are steps of one partition and there are enough partitions for all CPUs.
2. A step that only cuts a piece from its input joins that input. This rule comes first for a value that one layer cuts
   up, and nothing else reads.
3. If all blocks are small, groups without the user's code are joined into *batches*. A batch depends only on groups of
   lower *levels*, so no path has more batches than the graph's longest path has groups. The size of batches keeps such
   a path below a fraction of each CPU's share of the work.

Steps with different options stay apart. A step that returns shards is the last of its group.

Rejected: batches of the user's code, whose time no size tells; measuring first, since a deep layer's first result comes
after most of the graph has been submitted.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from typing import Any

from ftray.util.dask.graph import Key, Node, calls_in, layer_of, package_of, readers_in
from ftray.util.dask.programs import Call
from ftray.util.dask.shards import ShuffleStep

CUTTERS = frozenset(("getitem", "shuffle_group_get", "_shuffle_group_get"))
CUTTER_PACKAGES = frozenset(("_operator", "dask"))
BATCH_BYTES_MAX = 32 * 2**20
"""The limit for the groups of a batch times the largest block."""
BATCH_MAX = 256
PATHS_PER_CPU = 3
"""Each CPU's share of the groups is at least this many times the longest path of batches."""

Edges = Mapping[Key, Sequence[Key]]


def may_fuse(key: Key, node: Node) -> bool:
    return type(key) is tuple and len(key) > 1 and node.run is not None and not (node.internal or node.in_program)


def fuse(
    graph: dict[Key, Node],
    wanted: Collection[Key],
    kinds: Mapping[Key, int],
    cpus: Callable[[], float],
    block_bytes: float,
) -> None:
    """Changes a compiled graph in place. Only steps in `kinds` are joined, and only with those of the same kind.
    `block_bytes` is the size of the largest block, or infinite."""
    wanted = set(wanted)
    cpus = cache(cpus)
    _bypass_aliases(graph, wanted)
    after = {key: node.after for key, node in graph.items()}
    order = _depth_first(after)
    if len(order) < len(graph):
        return  # `order_of` reports the cycle.
    readers = readers_in(graph)
    inner = {key: kind for key, kind in kinds.items() if not ((shuffle := graph[key].shuffle) and shuffle.writes)}
    cutters = {key for key, kind in inner.items() if _cuts(graph[key]) and inner.get(graph[key].needs[0]) == kind}
    pieces = {piece for each in readers.values() if cutters.issuperset(each) and _are_alike(each) for piece in each}
    joinable = [key for key in order if key in inner and key not in wanted and key not in pieces]
    group_of = _join_readers(graph, readers, joinable, kinds, cpus)
    for key in filter(cutters.difference(group_of, group_of.values()).__contains__, order):
        (source,) = graph[key].needs
        group_of[key] = group_of.get(source, source)
    if (size_max := min(BATCH_MAX, BATCH_BYTES_MAX // max(block_bytes, 1))) > 1:
        light = {key: kind for key, kind in inner.items() if not graph[key].shuffle and not graph[key].compiled[3]}
        group_of = _batches(after, group_of, light, size_max, cpus)
    members = defaultdict(list)
    for key in order:
        members[group_of.get(key, key)].append(key)
    for steps in members.values():
        if len(steps) > 1:
            inside = set(steps)
            _replace(graph, steps, [key for key in steps if key in wanted or not _is_inside(readers[key], inside)])


def _bypass_aliases(graph: dict[Key, Node], wanted: set[Key]) -> None:
    targets = {key: node.target for key, node in graph.items() if node.target is not None}
    for key in (order := _depth_first({key: (each,) * (each in targets) for key, each in targets.items()})):
        targets[key] = targets.get(targets[key], targets[key])
    if not targets or len(order) < len(targets):
        return
    for key in targets.keys() - wanted:
        del graph[key]
    for node in graph.values():
        node.needs = tuple([targets.get(need, need) for need in node.needs])
        node.target = targets.get(node.target, node.target)


def _depth_first(needs: Edges) -> list[Key]:
    """An order in which each key follows its last input soon. It lacks the keys that depend on a cycle."""
    readers = defaultdict(list)
    for key, each in needs.items():
        for need in each:
            readers[need].append(key)
    missing = {key: len(each) for key, each in needs.items()}
    ahead = [key for key in needs if key not in readers]
    opened = set()
    order = []
    while ahead:
        key = ahead.pop()
        if missing[key] == 0:
            missing[key] = -1
            order.append(key)
            for reader in readers.get(key, ()):
                missing[reader] -= 1
                if not missing[reader]:
                    ahead.append(reader)
        elif missing[key] > 0 and key not in opened:
            opened.add(key)
            ahead += reversed(needs[key])
    return order


def _join_readers(
    graph: dict[Key, Node], readers: Edges, joinable: list[Key], kinds: Mapping[Key, int], cpus: Callable[[], float]
) -> dict[Key, Key]:
    """Maps each step that joins its readers to the last step of its group. `joinable` is in topological order."""
    widths = Counter(map(layer_of, kinds))

    @cache
    def inputs_of(reader: Key) -> list[Key]:
        return [layer_of(need) for need in graph[reader].needs if graph[need].run is not None]

    def may_join(key: Any, reader: Any) -> bool:
        if kinds.get(reader) != kinds[key]:
            return False
        if len(readers[key]) == 1 == len(inputs_of(reader)):
            return True
        return key[1:] == reader[1:] and inputs_of(reader).count(key[0]) == 1 and widths[key[0]] >= cpus()

    last_of: dict[Key, Key] = {}
    for key in reversed(joinable):
        lasts = {last_of.get(reader, reader) for reader in readers[key]}
        if len(lasts) == 1 and all(may_join(key, reader) for reader in readers[key]):
            (last_of[key],) = lasts
    return last_of


def _batches(
    after: Edges, group_of: Mapping[Key, Key], light: Mapping[Key, int], size_max: float, cpus: Callable[[], float]
) -> dict[Key, Key]:
    """Maps each step to the first group of its batch. Only groups of `light` steps, all of one kind, share a batch."""
    needs: dict[Key, list[Key]] = defaultdict(list)
    for key, each in after.items():
        group = group_of.get(key, key)
        needs[group] += [other for need in each if (other := group_of.get(need, need)) != group]
    order = _depth_first(needs)
    depths: dict[Key, int] = {}
    for group in order:
        depths[group] = 1 + max(map(depths.__getitem__, needs[group]), default=0)
    size_max = min(size_max, len(order) / max(depths.values()) / PATHS_PER_CPU)
    size_max //= max(1, cpus()) if size_max >= 2 else 1
    heavy = {group_of.get(key, key) for key in after if key not in light}

    batch_of: dict[Key, Key] = {}
    levels: dict[Key, int] = {}
    sizes: Counter[Key] = Counter()
    latest: dict[tuple[int, int | None], Key] = {}
    """The batch that is being filled, by level and kind."""
    for group in order:
        kind = None if group in heavy else light[group]
        level = 0
        for need in needs[group]:
            batch = batch_of[need]
            level = max(level, levels[batch] + (latest.get((levels[batch], kind)) != batch))
        batch = batch_of[group] = latest.setdefault((level, kind), group)
        levels[batch] = level
        sizes[batch] += 1
        if kind is None or sizes[batch] >= size_max:
            del latest[level, kind]
    return {key: batch_of[group_of.get(key, key)] for key in after}


def _replace(graph: dict[Key, Node], members: list[Key], outputs: list[Key]) -> None:
    """The new program has a call for each step. It takes the key of its last output, and the others are its pieces."""
    *pieces, last = outputs
    steps = {key: graph.pop(key) for key in members}
    shuffle = ShuffleStep()
    for step in steps.values():
        if step.shuffle is not None:
            shuffle.include(step.shuffle)
    needs = tuple(dict.fromkeys(need for step in steps.values() for need in step.needs if need not in steps))
    node = Node(needs, steps[last].run, shuffle=shuffle if shuffle.stores else None, pieces=tuple(pieces))
    slots = {key: -1 - number for number, key in enumerate(node.inputs)} | dict(zip(steps, range(len(steps))))
    calls: list[Call] = [
        (step.program, (None,) * len(step.inputs), tuple(enumerate(map(slots.__getitem__, step.inputs))), ())
        for step in steps.values()
    ]
    user_calls_end = max((number + 1 for number, call in enumerate(calls) if call[0][3]), default=0)
    node.program = last, calls, tuple(slots[key] for key in (last, *pieces)), user_calls_end
    graph[last] = node
    graph.update((key, Node((last,), is_piece=True)) for key in pieces)


def _are_alike(keys: Sequence[Key]) -> bool:
    return len(keys) > 1 and len(set(map(layer_of, keys))) == 1


def _is_inside(readers: Sequence[Key], group: set[Key]) -> bool:
    """A step without readers returns shards."""
    return bool(readers) and group.issuperset(readers)


def _cuts(node: Node) -> bool:
    if len(node.needs) != 1 or node.shuffle is not None or node.compiled[3]:
        return False
    function, _ = next(calls_in(node.run), (None, ()))
    return package_of(function) in CUTTER_PACKAGES and getattr(function, "__name__", "") in CUTTERS
