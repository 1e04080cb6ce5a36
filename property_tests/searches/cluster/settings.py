"""Draws unusual values for a cluster's settings.

Role: logic; the source of randomness is an argument.

Extreme values make rare paths common: a lease that is returned at once, a store that spills everything, a node that is
declared dead after a short silence. Settings that change what a program may observe, such as retry budgets, are left
out, because the verdict assumes their defaults.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.base.config import Config

if TYPE_CHECKING:
    from random import Random

EXTREMES: dict[str, tuple[int | float, ...]] = {
    "lease_linger_ms": (0, 1, 3_000),
    "lease_want_max": (1, 2),
    "pipeline_depth_max": (1, 2),
    "pipeline_work_ms": (0.01, 1_000.0),
    "recall_after_ms": (1, 500),
    "block_notice_ms": (0, 100),
    "handshake_timeout_ms": (2_000, 60_000),
    "idle_workers_extra": (0, 3),
    "idle_worker_kill_ms": (0, 50),
    "heartbeat_period_ms": (50, 300),
    "heartbeat_late_ms": (600, 5_000),
    "heartbeat_timeout_ms": (3_000, 5_000),
    "node_neighbours": (0, 9),
    "node_link_linger_ms": (0, 60_000),
    "node_avoid_ms": (0, 500),
    "task_oom_pause_ms": (0, 2_000),
    "task_events_max": (0, 1),
    "record_call_sites": (1,),
    "wait_warning_ms": (20, 1_000),
    "log_tail_lines": (0,),
    "spill_threshold_percent": (0.0, 10.0, 100.0),
    "store_room_wait_ms": (500, 30_000),
    "verify_read_only": (1,),
    "stop_drain_ms": (20_000,),
}
INLINE_BYTES = (2 << 10, 16 << 10, 300 << 10)
INLINE_SHARE = 0.3


def draw_settings(rng: Random) -> dict[str, int | float]:
    """A few settings, or many."""
    share = rng.choice((0.1, 0.25, 0.6))
    settings = {name: rng.choice(values) for name, values in EXTREMES.items() if rng.random() < share}
    if "heartbeat_timeout_ms" in settings:  # It would be used for the driver's node too, which must survive.
        settings["heartbeat_timeout_protected_ms"] = Config().heartbeat_timeout_protected_ms
    return settings


def draw_inline_bytes(rng: Random, usual: int) -> int:
    """The setting `inline_bytes_max`, around which a program's sizes are drawn."""
    return rng.choice(INLINE_BYTES) if rng.random() < INLINE_SHARE else usual
