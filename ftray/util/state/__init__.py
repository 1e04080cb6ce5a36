"""Ray's state API: lists, looks up and counts the tasks, actors, objects and other parts of a cluster.

The functions share these parameters:
- `address`: a head's `HOST:PORT`, or a dashboard's URL. The default is this process's session, or else FTRAY_ADDRESS or
  the newest local node.
- `filters`: triples `(key, "=" or "!=", value)`, all of which must match. Values are compared as text, ignoring case.
- `limit`: the most rows, up to 100,000.
- `timeout`: the seconds to wait for the heads, and then for the nodes.
- `detail`: also measures the CPU and memory of tasks, actors and workers. Without it those fields are None.
- `raise_on_missing_output`: whether a node that does not answer is an error or a warning.
"""

from __future__ import annotations

from ftray.util.state.api import (
    get_actor,
    get_job,
    get_node,
    get_objects,
    get_placement_group,
    get_task,
    get_worker,
    list_actors,
    list_cluster_events,
    list_jobs,
    list_nodes,
    list_objects,
    list_placement_groups,
    list_runtime_envs,
    list_tasks,
    list_workers,
    summarize_actors,
    summarize_objects,
    summarize_tasks,
)
from ftray.util.state.logs import get_log, list_logs

__all__ = [
    "get_log", "list_logs",
    "get_actor", "get_job", "get_node", "get_objects", "get_placement_group", "get_task", "get_worker",
    "list_actors", "list_cluster_events", "list_jobs", "list_nodes", "list_objects", "list_placement_groups",
    "list_runtime_envs", "list_tasks", "list_workers",
    "summarize_actors", "summarize_objects", "summarize_tasks",
]  # fmt: skip
