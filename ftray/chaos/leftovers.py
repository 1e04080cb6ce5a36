"""What a run has left: in the nodes that still live, and on the machine after their end.

Role: shell.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from pathlib import Path

from ftray.chaos import signals
from ftray.chaos.judging import Usage
from ftray.chaos.scene import Scene
from ftray.raylet import claims

MARK = "FTRAY_CHAOS_RUN"
"""An environment variable that all processes of a run have."""
POLL_S = 0.02


def waited(look: Callable[[], list[str]], timeout_s: float) -> list[str]:
    """What `look` still finds after that time; as soon as it finds nothing, nothing."""
    deadline = time.monotonic() + timeout_s
    while (found := look()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return found


def in_nodes(scene: Scene) -> list[str]:
    """Leases, allotted resources, actors and objects, when no driver holds anything."""
    found = []
    for node in list(scene.cluster.nodes):
        name = f"node {node.node_id[:6]}"
        said, memory = scene.ask(node), scene.ask(node, "memory")
        if said is None or memory is None:
            found.append(f"{name} does not answer")
            continue
        if said["leases"]:
            found.append(f"{name}: {len(said['leases'])} leases")
        amounts = said["resources"]
        taken = [name for name, total in amounts["total"].items() if amounts["available"].get(name, 0) != total]
        if taken:
            found.append(f"{name}: {', '.join(taken)} not all free")
        if actors := [row for row in said["workers"] if row["actor_id"]]:
            found.append(f"{name}: {len(actors)} actors, {actors[0]['running']} among them")
        if memory["objects"]:
            found.append(f"{name}: {len(memory['objects'])} objects in the store, among them {memory['objects'][0]}")
    return found


def usage(pid: int) -> Usage | None:
    """What a process has now; None if it is gone. Shared memory is the store's, and not counted."""
    try:
        _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()
        descriptors = len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return None
    return Usage((int(resident) - int(shared)) * mmap.PAGESIZE, descriptors) if descriptors else None


def processes(mark: str) -> dict[int, str]:
    """Running processes of the run, but for this one: id -> command."""
    wanted = f"{MARK}={mark}".encode()
    found = {}
    for name in os.listdir("/proc"):
        if not name.isdecimal() or int(name) == os.getpid():
            continue
        try:
            if wanted in Path("/proc", name, "environ").read_bytes().split(b"\0") and claims.start_ticks(int(name)):
                command = Path("/proc", name, "cmdline").read_bytes().replace(b"\0", b" ")
                found[int(name)] = command.decode("utf-8", "replace")[:100].strip()
        except OSError:
            continue
    return found


def end_processes(mark: str) -> None:
    """Ends those that a run has left, so that the machine is clean."""
    for pid in processes(mark):
        signals.kill(pid)
