"""The task options that `dask.annotate(ray_remote_args={...})` and `priority=` give to the keys of a graph.

Role: reads Dask's graphs. Dask drops annotations when it fuses tasks, so they are read from the layers as they were
before optimization, and a fused task gets those of all tasks inside it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from math import inf, isfinite
from numbers import Real
from typing import Any

import dask
from dask.highlevelgraph import HighLevelGraph

from ftray.util.dask.graph import Key, Node, calls_in

NAMES = ("ray_remote_args", "remote_args")
INDIVISIBLE = ("runtime_env", "scheduling_strategy", "label_selector", "accelerator_type")

log = logging.getLogger("ftray")


def surrounding_options() -> dict[str, Any]:
    """The options of the `dask.annotate` blocks around the computation itself. Raises TypeError."""
    return _options({name: value for name, value in dask.get_annotations().items() if not callable(value)}, None)


class Annotations:
    """The options by key of what Dask passes to a scheduler. Raises TypeError for an annotation that is not a dict."""

    def __init__(self, graph: Any) -> None:
        self._by_key: dict[Key, dict[str, Any]] = {}
        layers = {name: layer for each in _layered(graph) for name, layer in each.layers.items() if layer.annotations}
        for layer in layers.values():
            if any(name in layer.annotations for name in (*NAMES, "priority")):
                self._by_key.update((key, _options(layer.annotations, key)) for key in layer.get_output_keys())
        if any("resources" in layer.annotations for layer in layers.values()):
            log.warning(
                "dask.annotate(resources=...) has no effect: it is for dask.distributed. Use "
                "dask.annotate(ray_remote_args={'resources': ...})"
            )

    def of(self, key: Key, node: Node) -> dict[str, Any]:
        if not self._by_key:
            return {}
        fused = (inner for _, args in calls_in(node.task) for part in args if type(part) is dict for inner in part)
        options: dict[str, Any] = {}
        for each in (*fused, key):
            options = _most(options, self._by_key.get(each, {}))
        return options


def _layered(graph: Any) -> Iterator[Any]:
    """The layered graphs in an expression."""
    ahead = [graph]
    seen = set()
    while ahead:
        part = ahead.pop()
        if isinstance(part, HighLevelGraph):
            yield part
        elif hasattr(type(part), "__dask_annotations__") and id(part) not in seen:
            seen.add(id(part))
            ahead += part.operands


def _options(annotations: Mapping[str, Any], key: Key) -> dict[str, Any]:
    priority = annotations.get("priority")
    priority = priority(key) if callable(priority) else priority
    options: dict[str, Any] = {"priority": float(priority)} if isinstance(priority, Real) and isfinite(priority) else {}
    for name in NAMES:
        given = annotations.get(name)
        given = given(key) if callable(given) else given
        if given is not None and not isinstance(given, Mapping):
            raise TypeError(f"dask.annotate({name}=...) takes a dict of task options, not {given!r:.80}")
        options.update(given or {})
    return options


def _most(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """The options for two tasks that run as one: the larger of each amount, the fewer retries, and otherwise the
    second's. Raises ValueError if they are to run in different places or environments."""
    merged = {**first, **second}
    for name in first.keys() & second.keys():
        one = first[name]
        other = second[name]
        if name == "resources" and isinstance(one, Mapping) and isinstance(other, Mapping):
            merged[name] = _most(one, other)
        elif name in INDIVISIBLE and one != other and repr(one) != repr(other):
            raise ValueError(
                f"Dask has fused steps into one task although their annotations have different values of {name}: "
                "compute them with optimize_graph=False"
            )
        elif name == "max_retries" and isinstance(one, int) and isinstance(other, int):
            merged[name] = min(one, other, key=lambda limit: inf if limit < 0 else limit)
        elif isinstance(one, Real) and isinstance(other, Real):
            merged[name] = other if one < other else one
    return merged
