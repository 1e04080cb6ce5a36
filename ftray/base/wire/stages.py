"""The wording of a stage's progress, which commands and progress bars share.

Role: pure. A stage is an entry in the summary of tasks (`operations/admin/task_rows.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def describe_rate(per_s: float) -> str:
    return f"{per_s:,.0f}/s" if per_s >= 10 else f"{per_s:.1f}/s" if per_s >= 1 else f"{1 / per_s:.1f} s each"


def clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"


def describe_stage(stage: Mapping[str, Any]) -> str:
    """Such as `load 60/300 (2 failed, 4.0/s, 1:00 left)`."""
    counts = stage["state_counts"]
    parts = [f"{counts[state]:,} {state.lower()}" for state in ("FAILED", "CANCELLED") if state in counts]
    if stage["rate_per_s"]:
        parts.append(describe_rate(stage["rate_per_s"]))
    if stage["remaining_s"] is not None:
        parts.append(f"{clock(stage['remaining_s'])} left")
    details = f" ({', '.join(parts)})" if parts else ""
    return f"{stage['func_or_class_name']} {stage['done']:,}/{stage['known']:,}{details}"
