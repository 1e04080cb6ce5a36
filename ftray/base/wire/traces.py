"""Formats the event log of `ftray.init(trace=True)`: JSON lines with the time first, so that they sort by time."""

from __future__ import annotations

from typing import Any

import msgspec

from ftray.base import system


def event_line(event: str, node_id: bytes, process: str, facts: dict[str, Any]) -> bytes:
    """Formats an event that just happened in this process. `process` is the kind of process."""
    head = {"time": f"{system.wall_time():.6f}", "event": event, "node": node_id.hex()[:12], "process": process}
    return msgspec.json.encode({**head, "pid": system.getpid(), **facts}) + b"\n"
