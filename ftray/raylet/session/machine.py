"""The CPU and memory limits of this process.

Role: shell, and the one authority for both. They determine the node's CPUs, its store size and the memory monitor's
limits. `memory/logic/control_groups.py` interprets control groups.

Rejected: psutil (it ignores control groups, and reads ten files where one will do).
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX
from ftray.raylet.memory.logic.control_groups import Group, cpus_allowed, groups_of, memory_of
from ftray.raylet.memory.logic.victims import Usage

if IS_LINUX:  # Clients on other systems import this module, and never reach these calls.
    import resource


def usable_cpus() -> int:
    """The CPUs in this process's affinity (`taskset`, cpusets), capped by any CPU quota (`docker run --cpus`). Raises
    OSError."""
    read = system.read_kernel_file
    return cpus_allowed(read, groups_of(read, "cpu"), len(os.sched_getaffinity(0)))


def memory_groups() -> tuple[Group, ...]:
    """The control groups that may limit the memory of this process. Raises OSError."""
    return groups_of(system.read_kernel_file, "memory")


def memory_readings(groups: Iterable[Group]) -> list[Usage]:
    """The memory usage of the machine, and of each group with a limit. Raises OSError."""
    readings = [Usage(*system.machine_memory(), "this machine")]
    readings += [usage for group in groups if (usage := memory_of(system.read_kernel_file, group)) is not None]
    return readings


@cache
def memory_limit() -> Usage:
    """The lowest memory limit of this process. Cached. Raises OSError."""
    return min(memory_readings(memory_groups()), key=lambda usage: usage.limit_bytes)


def mapping_limit() -> Usage:
    """The lowest limit on a mapping that each process maps whole, such as the object store. Raises OSError."""
    limit = memory_limit()
    address_space = resource.getrlimit(resource.RLIMIT_AS)[0]
    if address_space != resource.RLIM_INFINITY and address_space < limit.limit_bytes:
        return Usage(0, address_space, "a process's address space (ulimit -v)")
    return limit
