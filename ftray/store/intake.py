"""Limits the copies that a stable node takes for others: their space, and their bytes per second.

Role: pure. It applies only to copies that their owners can do without. A refused one is offered again later.
"""

from __future__ import annotations

NEARLY_FULL = "its object store and its disk are nearly full"


class Intake:
    def __init__(self) -> None:
        self._busy_until_ms = 0.0

    def refusal(
        self, size: int, held_bytes: int, bytes_max: int, room_bytes: int, bytes_per_s: int, now_ms: float
    ) -> str:
        """Why the copy is refused; empty if it is taken. `room_bytes`: what is left of the node's
        budget for such copies. A second's worth of bytes may come at once."""
        if held_bytes + size > bytes_max:
            return f"it holds {held_bytes >> 20:,} MiB of objects, and protected_bytes_max is {bytes_max >> 20:,} MiB"
        if size > room_bytes:
            return NEARLY_FULL
        if self._busy_until_ms > now_ms + 1000.0:
            return "it is already receiving copies at the rate limit protected_bytes_per_s"
        self._busy_until_ms = max(self._busy_until_ms, now_ms) + 1000.0 * size / bytes_per_s
        return ""
