"""Gives the members of a declared collective group an error if another member dies before it has joined.

Role: shell. The members of `create_collective_group` join at their first operation. Until all have, they are not
connected, so torch cannot notice a death. Each member therefore first tells the group's own actor that it has arrived,
and enters torch only once all others have arrived too. Meanwhile it checks in the GCS that they are alive.
"""

from __future__ import annotations

import functools
import time
from types import ModuleType
from typing import Any, NamedTuple

import ftray
from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.compat.raylibs.cluster import actors

POLL_S = Backoff(0.005, 0.5)
TORCH_TIMEOUT_S = 1_800.0


class Attendance(NamedTuple):
    members: dict[int, str]
    """The actors' ids by rank."""
    absent: list[int]
    timeout_s: float
    """How long the absent ranks may take."""


def watch_declared_members(module: ModuleType) -> None:
    """Adapts `ray.util.collective.collective`."""
    get_group_handle = module.get_group_handle
    join = module.GroupManager.create_collective_group

    @functools.wraps(get_group_handle)
    def get_after_all_have_arrived(group_name: str = "default") -> Any:
        if not module.is_group_initialized(group_name):
            _await_members(group_name)
        return get_group_handle(group_name)

    def arrive_and_join(manager: Any, backend: Any, size: int, rank: int, group_name: str, *rest: Any) -> Any:
        _arrive(group_name)  # A declared member may also join with `init_collective_group`.
        return join(manager, backend, size, rank, group_name, *rest)

    vars(module)["get_group_handle"] = get_after_all_have_arrived
    module.GroupManager.create_collective_group = arrive_and_join


def _await_members(group_name: str) -> None:
    """Raises RuntimeError if a member is dead, as gloo does later on, and TimeoutError when Ray or torch would."""
    began_s = system.monotonic()
    polls = 0
    while (attendance := _arrive(group_name)) is not None:
        members, absent, timeout_s = attendance
        for rank in absent[:1] or members:  # Checking all at each poll would load the heads in a large group.
            actor_id = members[rank]
            if actors(actor_id).get("State") == "DEAD":
                raise RuntimeError(
                    f"the collective group {group_name!r} cannot form, because its rank {rank} (actor {actor_id}) is "
                    "dead. Create a group of live actors under another name."
                )
        if not absent:
            return
        if system.monotonic() - began_s > timeout_s:
            raise TimeoutError(
                f"the ranks {absent} have not joined the collective group {group_name!r} within {timeout_s:g} s. "
                "A member joins at its first collective operation, so call one in each member."
            )
        time.sleep(POLL_S.pause(polls))
        polls += 1


def _arrive(group_name: str) -> Attendance | None:
    """Records this actor's arrival. Returns None unless it is a member of a declared gloo group."""
    own_id = ftray.get_runtime_context().get_actor_id()
    try:
        declaration = ftray.get_actor(f"info_{group_name}")
    except ValueError:
        return None
    attendance: Attendance | None = ftray.get(declaration.__ftray_call__.remote(_record, own_id))
    return attendance


def _record(declaration: Any, actor_id: str | None) -> Attendance | None:
    """Runs in the actor in which Ray keeps the group's declaration."""
    ids, _, ranks, backend, gloo_timeout_ms = declaration.get_info()
    if "gloo" not in str(backend).lower():  # NCCL connects only the ranks of each operation.
        return None
    members = {rank: each.hex() for rank, each in zip(ranks, ids, strict=True)}
    if actor_id not in members.values():
        return None
    arrived = vars(declaration).setdefault("_ftray_arrived", set())
    arrived.add(actor_id)
    absent = sorted(rank for rank, each in members.items() if each not in arrived)
    timeout_s = gloo_timeout_ms / 1_000 if 0 in absent and gloo_timeout_ms else TORCH_TIMEOUT_S
    return Attendance(members, absent, timeout_s)
