"""Hosts a program that calls `ftray.init` on the cluster of a test.

Role: shell. The test is connected already. The program's first `init` takes that session over, and later ones, also in
child processes, join the same node.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from ftray.api import lifecycle
from ftray.cluster_utils import Cluster
from ftray.exceptions import CHAOS_VARIABLE


def _provide(cluster: Cluster, wanted: Mapping[str, Any]) -> None:
    """Adds a node with the resources that `init` asks for, unless one has them."""

    def amounts(node: Mapping[str, Any]) -> dict[str, float]:
        return {"CPU": node.get("num_cpus") or 0, "GPU": node.get("num_gpus") or 0, **(node.get("resources") or {})}

    needed = amounts(wanted).items()
    if not any(all(amounts(node.spec).get(name, 0) >= amount for name, amount in needed) for node in cluster.nodes):
        cluster.add_node(**{name: value for name, value in wanted.items() if value is not None})


@contextmanager
def hosting(start: Callable[[], Cluster]) -> Iterator[Cluster]:
    """Starts a cluster and connects to it."""
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, {CHAOS_VARIABLE: "pytest"}))
        cluster = stack.enter_context(start())
        offered = [cluster.connect()]
        home = offered[0].session_dir
        os.environ.update(cluster.environ, FTRAY_FORCED_ADDRESS=home)

        def on_init(new_node: Mapping[str, Any], others: Mapping[str, Any]) -> bool:
            from ftray.driver.init_arguments import check_new_node

            check_new_node(new_node)
            if any(new_node[name] for name in ("num_cpus", "num_gpus", "resources")):
                _provide(cluster, new_node)
            if not offered or offered.pop() is not lifecycle.current_session():
                return False
            if any(others[name] for name in ("namespace", "runtime_env", "checkpoint_dir")):
                lifecycle.shutdown()  # these belong to a job, so it needs a new one
            return True

        lifecycle.before_init.append(on_init)
        stack.callback(lifecycle.before_init.remove, on_init)
        yield cluster
