"""Reads the memory and CPU limits of a process's control groups (cgroups).

Role: pure. `Read` supplies file contents, so that tests cover versions and layouts that no single kernel has.

Rules:
- A limit applies to all descendants of its group. So every group from the process's own up to the highest mounted one
  counts, and the one with the least headroom wins.
- A controller has its own hierarchy (version 1) or shares the unified one (version 2); a machine may have both.
- In a container `/proc/self/cgroup` may name host groups that are mounted under other names or not at all.
  `/proc/self/mountinfo` gives the mapping. Invisible groups are skipped.
- `memory.high` counts as a limit: above it the kernel throttles the group almost to a halt.
- Reclaimable page cache does not count as used memory, however often it was read.

Rejected: reading only `/sys/fs/cgroup/memory.max` and its siblings (that is the highest group, not that of a service,
session or batch job); counting active file pages as used (a program that reads its files twice is not short of memory).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

import msgspec

from ftray.raylet.memory.logic.victims import Usage

Read = Callable[[str], str | None]
"""Returns the text of a file; None if it is missing or unreadable."""

NO_LIMIT_BYTES = 1 << 60
"""Version 1 reports about this value for a group without a limit."""
DROPPABLE = {
    1: frozenset(("total_active_file", "total_inactive_file")),
    2: frozenset(("active_file", "inactive_file", "slab_reclaimable")),
}
"""The reclaimable entries of `memory.stat`, by cgroup version. Version 1 also lists the first two without
descendants."""


class Group(msgspec.Struct, frozen=True):
    """A control group that contains the process, directly or indirectly."""

    directory: str
    version: int


def groups_of(read: Read, controller: str) -> tuple[Group, ...]:
    """The groups around this process in which a controller may set limits, the highest first."""
    version, path = _own_path(read("/proc/self/cgroup") or "", controller)
    found: tuple[int, str, str] | None = None
    for line in (read("/proc/self/mountinfo") or "").splitlines():
        mount, _, kind = line.partition(" - ")
        filesystem, _, options = kind.partition(" ")
        if version == 1:
            fits = filesystem == "cgroup" and controller in options.rpartition(" ")[2].split(",")
        else:
            fits = filesystem == "cgroup2"
        if not fits:
            continue
        root, place = (_unescaped(field) for field in mount.split(" ")[3:5])
        root = root.rstrip("/")
        if path != root and not path.startswith(f"{root}/"):
            found = found or (1 << 30, place, "")  # mounted under another name, but it still contains us
        elif found is None or len(root) < found[0]:  # prefer the mount that shows most of the hierarchy
            found = len(root), place, path[len(root) :]
    if found is None:
        return ()
    _, place, below = found
    names = [name for name in below.split("/") if name]
    if ".." in names:  # the process is outside its cgroup namespace
        names = []
    return tuple(Group("/".join((place, *names[:count])), version) for count in range(len(names) + 1))


def _own_path(text: str, controller: str) -> tuple[int, str]:
    """The controller's cgroup version, and this process's path in it."""
    common = "/"
    for line in text.splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            return 1, path
        if not controllers:
            common = path
    return 2, common


def _unescaped(field: str) -> str:
    """Decodes the octal escapes, such as for spaces, in a `mountinfo` path."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def memory_of(read: Read, group: Group) -> Usage | None:
    """A group's memory usage; None if it has no limit, or is gone."""
    if group.version == 1:
        stat = _facts(read(f"{group.directory}/memory.stat"))
        # The second limit includes ancestors that are invisible from here.
        limits = [_number(read(f"{group.directory}/memory.limit_in_bytes")), stat.get("hierarchical_memory_limit")]
    else:
        limits = [_number(read(f"{group.directory}/memory.{name}")) for name in ("max", "high")]
    limit = min((limit for limit in limits if limit is not None), default=NO_LIMIT_BYTES)
    if limit >= NO_LIMIT_BYTES:
        return None
    if group.version == 1:
        used = _number(read(f"{group.directory}/memory.usage_in_bytes"))
    else:
        used = _number(read(f"{group.directory}/memory.current"))
        stat = _facts(read(f"{group.directory}/memory.stat"))
    if used is None:
        return None
    droppable = sum(stat.get(name, 0) for name in DROPPABLE[group.version])
    return Usage(max(0, used - droppable), limit, f"the control group {group.directory}")


def dies_whole(read: Read, groups: Iterable[Group]) -> bool:
    """Whether the kernel's OOM killer ends all processes of a group with its victim, as the kubelet has it do."""
    return any(each.version == 2 and _number(read(f"{each.directory}/memory.oom.group")) == 1 for each in groups)


def cpus_allowed(read: Read, groups: Iterable[Group], usable: int) -> int:
    """How many of its `usable` CPUs a process can keep busy: rounded down, and at least one."""
    least = float(usable)
    for group in groups:
        if group.version == 1:
            quota, period = (read(f"{group.directory}/cpu.cfs_{name}_us") or "" for name in ("quota", "period"))
        else:
            quota, _, period = (read(f"{group.directory}/cpu.max") or "").partition(" ")
        share = _number(quota)
        of = _number(period)
        if share is not None and of:
            least = min(least, share / of)
    return max(1, int(least))


def _facts(text: str | None) -> dict[str, int]:
    """Parses `memory.stat`: a name and a number per line."""
    pairs = (line.partition(" ") for line in (text or "").splitlines())
    return {name: int(value) for name, _, value in pairs if value.isdigit()}


def _number(text: str | None) -> int | None:
    """Parses a limit. Returns None, which means unlimited, for "max", -1 or a missing file."""
    text = (text or "").strip()
    return int(text) if text.isdigit() else None
