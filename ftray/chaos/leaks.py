"""Finds leaks in live nodes, and processes that outlive the cluster.

Role: shell. A cluster frees things a moment after their last use, so callers look through `waited`.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.wire.node_queries import GetMemory, GetNode, ListActorStates
from ftray.chaos.judging import Usage
from ftray.exceptions import CHAOS_VARIABLE
from ftray.raylet.session import dir_lock

if TYPE_CHECKING:
    from ftray.chaos.target import FaultContext

MARK = CHAOS_VARIABLE
"""An environment variable that all processes of a run have."""


POLL_S = 0.02


def waited(look: Callable[[], list[str]], timeout_s: float) -> list[str]:
    """Polls `look` until it finds nothing or the timeout expires, and returns its last result."""
    deadline = system.monotonic() + timeout_s
    while (found := look()) and system.monotonic() < deadline:
        time.sleep(POLL_S)
    return found


def in_nodes(context: FaultContext) -> list[str]:
    """The leases, allocated resources, actors, their state and objects that remain when no driver holds anything."""
    found = []
    for node in list(context.cluster.nodes):
        name = f"node {node.node_id[:6]}"
        status = context.ask(node, GetNode())
        memory = context.ask(node, GetMemory())
        if status is None or memory is None:
            found.append(f"{name} does not answer")
            continue
        if status["leases"]:
            found.append(f"{name}: {len(status['leases'])} leases")
        amounts = status["resources"]
        taken = [name for name, total in amounts["total"].items() if amounts["available"].get(name, 0) != total]
        if taken:
            found.append(f"{name}: {', '.join(taken)} not all free")
        if actors := [row for row in status["workers"] if row["actor_id"]]:
            found.append(f"{name}: {len(actors)} actors, including {actors[0]['running']}")
        if memory["objects"]:
            found.append(f"{name}: {len(memory['objects'])} objects in the store, including {memory['objects'][0]}")
        held = context.ask(node, ListActorStates())
        if held is not None and (states := held["actor_states"]):
            found.append(f"{name}: the state of {len(states)} durable actors, including {states[0]}")
    return found


def usage(pid: int) -> Usage | None:
    """A process's current usage, or None if it has exited. Shared memory belongs to the store and is excluded."""
    try:
        _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()
        descriptors = len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return None
    return Usage((int(resident) - int(shared)) * mmap.PAGESIZE, descriptors) if descriptors else None


def processes(mark: str) -> dict[int, str]:
    """The command of each live process of the run, by pid, except this process."""
    wanted = f"{MARK}={mark}".encode()
    found = {}
    for name in os.listdir("/proc"):
        if not name.isdecimal() or int(name) == os.getpid():
            continue
        try:
            if wanted in Path("/proc", name, "environ").read_bytes().split(b"\0") and dir_lock.start_ticks(int(name)):
                command = Path("/proc", name, "cmdline").read_bytes().replace(b"\0", b" ")
                found[int(name)] = command.decode("utf-8", "replace")[:100].strip()
        except OSError:
            continue
    return found
