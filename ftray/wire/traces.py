"""Lines of the event log that `ftray.init(trace=True)` asks for: JSON, with the time first, so that sorting them puts
them in order."""

from __future__ import annotations

from typing import Any

import msgspec

from ftray import system

_encode = msgspec.json.encode


def event_line(event: str, node_id: bytes, process: str, facts: dict[str, Any]) -> bytes:
    """What has just happened here. `process` says what kind of one this is."""
    head = {"time": f"{system.wall_time():.6f}", "event": event, "node": node_id.hex()[:12], "process": process}
    return _encode({**head, "pid": system.getpid(), **facts}) + b"\n"
