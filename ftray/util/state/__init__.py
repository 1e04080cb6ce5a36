"""Ray's state API: lists, looks up and counts the tasks, actors, objects and other parts of a cluster."""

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
