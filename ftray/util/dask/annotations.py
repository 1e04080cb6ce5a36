"""The task options that `dask.annotate` gives to the keys of a graph, and the size that Dask notes for its blocks.

Role: reads Dask's graphs. Dask drops annotations when it fuses tasks, so they are read from the layers as they were
before optimization, and a fused task gets those of all tasks inside it.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Iterator, Mapping
from functools import reduce
from math import inf, isfinite, prod
from numbers import Real
from typing import Any

import dask
from dask.highlevelgraph import HighLevelGraph

from ftray.util.dask.graph import Key, Node, calls_in
from ftray.util.dask.workers import selector_of

NAMES = ("ray_remote_args", "remote_args")
CLIENT_NAMES = ("resources", "workers")
"""The annotations that count only under a `Client`, as they do in Dask."""
RESOURCE_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "MEMORY": "memory"}
INDIVISIBLE = ("runtime_env", "scheduling_strategy", "label_selector", "accelerator_type")

log = logging.getLogger("ftray")


def surrounding_options(given: Mapping[str, Any], is_client: bool) -> dict[str, Any]:
    """The options of a computation's keywords, and of the `dask.annotate` blocks around it. Raises TypeError."""
    annotated = {name: value for name, value in dask.get_annotations().items() if not callable(value)}
    return _options(given, None, is_client) | _options(annotated, None, is_client)


def task_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out `retries`. They are made within a task, so that they do not spend its retries for lost workers."""
    return {name: value for name, value in options.items() if name != "retries"}


class Annotations:
    """The options by key of what Dask passes to a scheduler. Raises TypeError for an annotation that is not a dict."""

    def __init__(self, graph: Any, is_client: bool) -> None:
        self._by_key: dict[Key, dict[str, Any]] = {}
        all_layers = {name: layer for each in _layered(graph) for name, layer in each.layers.items()}
        known = [each for layer in all_layers.values() if (each := layer.collection_annotations)]
        self.block_bytes = max(map(_block_bytes, known), default=inf)
        """The size of the largest block of the graph's arrays. It is infinite if one is unknown."""
        layers = {name: layer for name, layer in all_layers.items() if layer.annotations}
        for layer_name, layer in layers.items():
            if any(name in layer.annotations for name in (*NAMES, *CLIENT_NAMES, "priority", "retries")):
                keys = layer.get_output_keys()
                self._by_key.update((key, _options(layer.annotations, key, is_client)) for key in keys)
                # The steps of a fused blockwise layer have the names of their layers, with a suffix.
                self._by_key[layer_name] = reduce(_most, map(self._by_key.__getitem__, keys), {})
        if not is_client and any("resources" in layer.annotations for layer in layers.values()):
            log.warning(
                "dask.annotate(resources=...) has no effect without a Client. Use "
                "dask.annotate(ray_remote_args={'resources': ...})"
            )

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def of(self, key: Key, node: Node) -> dict[str, Any]:
        fused = (inner for _, args in calls_in(node.run) for part in args if type(part) is dict for inner in part)
        options: dict[str, Any] = {}
        for each in (*fused, key):
            layer_name = each.partition("_.")[0] if type(each) is str else None
            options = _most(options, self._by_key.get(each) or self._by_key.get(layer_name, {}))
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


def _block_bytes(collection: Mapping[str, Any]) -> float:
    if "chunksize" not in collection or collection["dtype"] is None or collection["dtype"].hasobject:
        return inf
    size: float = prod(collection["chunksize"]) * collection["dtype"].itemsize
    return size if isfinite(size) else inf


def _options(annotations: Mapping[str, Any], key: Key, is_client: bool) -> dict[str, Any]:
    def value_of(name: str) -> Any:
        value = annotations.get(name)
        return value(key) if callable(value) else value

    options: dict[str, Any] = {}
    if isinstance(priority := value_of("priority"), Real) and priority and isfinite(priority):
        options["priority"] = float(priority)
    if retries := value_of("retries"):
        options["retries"] = max(0, operator.index(retries))
    for name, amount in (value_of("resources") or {}).items() if is_client else ():
        if name.upper() in RESOURCE_OPTIONS:
            options[RESOURCE_OPTIONS[name.upper()]] = amount
        else:
            options.setdefault("resources", {})[name] = amount
    if is_client and (workers := value_of("workers")) not in (None, []) and not value_of("allow_other_workers"):
        options["label_selector"] = selector_of(workers)
    for name in NAMES:
        given = value_of(name)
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
