"""Prepares a Dask graph for its run.

Role: calls the steps in their order. Shuffles are rewritten (`shuffle.py`, `frame_shuffles.py`), tasks are compiled
(`compiler.py`), writes are placed (`writers.py`), and steps of collections are joined (`fusion.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any

import dask

from ftray.api.context import cluster_resources, nodes
from ftray.api.entry import get_core
from ftray.api.task_function import RemoteFunction
from ftray.driver.packaging import portable
from ftray.util.dask.annotations import Annotations, task_options
from ftray.util.dask.compiler import Compiler
from ftray.util.dask.frame_shuffles import frame_writers, pack_shuffles
from ftray.util.dask.fusion import fuse, may_fuse
from ftray.util.dask.graph import Key, Known, mapping_of, needed_nodes
from ftray.util.dask.shuffle import reroute_shuffles
from ftray.util.dask.targets import Folders
from ftray.util.dask.writers import Writers


class Plan:
    """The tasks that give the `wanted` keys. `options` apply to all of them. Close it when they have ended.

    Raises KeyError for a missing key, TypeError or ValueError for an invalid option, and RuntimeError for a shuffle
    that cannot work on this cluster.
    """

    def __init__(
        self,
        dsk: Any,
        wanted: list[Key],
        options: Mapping[str, Any],
        known: Known,
        *,
        may_join: bool,
        is_client: bool,
        fails_whole: bool = True,
    ) -> None:
        """Unless one error `fails_whole`, steps that do not depend on each other share no task."""
        self.wanted = wanted
        self.options = _checked(options)
        annotations = Annotations(dsk, is_client)
        self.dsk = mapping_of(dsk)
        self.graph = graph = needed_nodes(self.dsk, wanted, known, reuses=is_client)
        self.own_options = self._annotated(annotations)
        """The options of annotated keys. Equal options are one object."""
        _check_disk_shuffles(reroute_shuffles(graph, wanted))
        may_join &= dask.config.get("optimization.fuse.active", None) is not False and not options.get("timeout_s")
        stages = frame_writers(graph) if may_join and dask.config.get("ftray.pack-shuffles", True) else []
        if stages:
            pack_shuffles(graph, stages, wanted)
        all_options = self.options, *self.own_options.values()
        has_checkpoints = get_core().checkpoints is not None or any(each.get("checkpoint") for each in all_options)
        may_batch = fails_whole and not has_checkpoints  # Batches depend on the cluster's size.
        self._folders = Folders(self.options)
        try:
            self._compile(has_checkpoints)
            if may_join:
                self._fuse(bool(stages), annotations.block_bytes if may_batch else inf)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._folders.close()

    def _annotated(self, annotations: Annotations) -> dict[Key, dict[str, Any]]:
        found: dict[Key, dict[str, Any]] = {}
        known: dict[str, dict[str, Any]] = {}
        for key, node in self.graph.items() if annotations else ():
            if node.run is not None and (options := annotations.of(key, node)):
                if (text := repr(options)) not in known:
                    known[text] = _checked(options)
                found[key] = known[text]
        return found

    def _compile(self, has_checkpoints: bool) -> None:
        writers = Writers(self.graph)
        compiler = Compiler(self.graph, not has_checkpoints, writers.on_call)
        for key, node in list(self.graph.items()):
            if node.run is not None:
                compiler.compile(key, node)
        writers.place(self._folders, self.own_options)

    def _fuse(self, has_packed_shuffles: bool, block_bytes: float) -> None:
        own = self.own_options
        kinds = {
            key: id(own.get(key))
            for key, node in self.graph.items()
            if may_fuse(key, node) and (has_packed_shuffles or node.shuffle is None)
            if key not in own or not own[key].get("timeout_s")
        }
        if len(kinds) > 1:
            fuse(self.graph, self.wanted, kinds, lambda: cluster_resources().get("CPU", 0.0), block_bytes)


def _checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """Validates options before any task is submitted, and packs a directory once."""
    if not options:
        return {}
    RemoteFunction(_checked, task_options(options))
    return portable(dict(options), get_core())


def _check_disk_shuffles(stores: list[Key]) -> None:
    """Refuses shuffles that could not be rerouted, unless all nodes are on one machine."""
    if not stores:
        return
    live = [node for node in nodes() if node["Alive"]]
    endpoints = [node["Endpoint"] for node in live]
    hosts = {endpoint.rpartition(":")[0] for endpoint in endpoints if endpoint.startswith("tcp:")}
    if len(hosts) > 1 or len({node["NodeManagerHostname"] for node in live}) > 1:
        raise RuntimeError(
            f"the Dask graph shuffles through local disk ({stores[0]!r}) in a way that ftray cannot reroute, which "
            "would lose rows on several machines. Build the graph with the 'tasks' shuffle method: "
            "dask.config.set({'dataframe.shuffle.method': 'tasks'})"
        )
