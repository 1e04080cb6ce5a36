"""How late a correct scheduler may be, and from which level memory counts as short.

Role: pure. Each time is a sum of delays that the protocols need with the default settings. None depends on the length
of a backlog, so a fault that does is found by a program that is long enough.
"""

from __future__ import annotations

from ftray.base.config import Config
from ftray.base.holds import StallTimeout
from property_tests.searches.scheduling.record import NEVER, Level, Record

_DEFAULTS = Config()

MESSAGES_MS = 5.0
"""A reply and the push of the next task, with two late wakeups of the simulated kernel."""
WORKER_START_MS = 25.0
"""A fork, the registration and the import of a function."""
RECALL_MS = 2 * _DEFAULTS.recall_after_ms + MESSAGES_MS
"""An owner needs two ticks to see that tasks queue behind a long one."""
NODE_TICK_MS = 50.0
"""A node reviews waiting demand this often."""
RESERVE_MS = 200.0
"""A node may let a request wait this long before it reserves CPUs or recalls busy leases for it."""
STALL_MS = float(_DEFAULTS.stall_after_ms)
"""The period of the stall detector."""
STUCK_MS = 3_000.0
"""The time to tell a stuck process from a slow one, and to take its leases or tasks."""
HIDDEN_WAIT_STALLS = 2 * StallTimeout.READERS_RUN + 3
"""The periods that a program with hidden waits may lose in all: two slow doublings of a budget, and fast ones."""

SHORT_SHARE = 0.5
"""Below this share of a store or of a node's memory, there is no pressure."""
HEAP_FULL_SHARE = 0.75
"""A task may be held if its heap would fill a node's memory beyond this share. The rest is the estimate's margin."""
BLOCKED_WORKERS_PRESSURE = 8
"""The number of blocked workers on a node that counts as a shortage of processes."""
SLOWDOWN_MAX = 1.05
"""What the soft limits may cost without pressure."""
PRESSED_SLOWDOWN_MAX = 1.2
"""What the soft limits may cost a pipeline. Spilling takes no virtual time, so the run without limits is as fast as a
window."""
FAIR_SHARE_MIN = 0.9
GROWTH = 4
STEPS_GROWTH_MAX = 1.15 * GROWTH
"""How many times the steps a program may take with `GROWTH` times the backlog."""


def handover_ms(record: Record) -> float:
    """The time in which a free CPU reaches a ready task: a lease lingers, is asked for, and is granted anew.

    On several nodes, one heartbeat must also report the CPU and another one spread the news.
    """
    local_ms = _DEFAULTS.lease_linger_ms + NODE_TICK_MS + RECALL_MS + WORKER_START_MS
    return local_ms if len(record.cpus) == 1 else local_ms + 2 * _DEFAULTS.heartbeat_period_ms


def is_memory_short(record: Record, level: Level) -> bool:
    return level.store_bytes >= SHORT_SHARE * record.store_bytes or level.heap_bytes >= SHORT_SHARE * record.heap_bytes


def first_pressure_ms(record: Record) -> float:
    """When the store, the memory or the processes of any node first ran short, or one more result would do that."""
    result_bytes = max((request.work.stored_bytes for request in record.requests), default=0)
    for level in record.levels:
        with_result = level._replace(store_bytes=level.store_bytes + result_bytes)
        if is_memory_short(record, with_result) or level.blocked_workers >= BLOCKED_WORKERS_PRESSURE:
            return level.time_ms
    return NEVER
