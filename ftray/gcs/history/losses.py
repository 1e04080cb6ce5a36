"""Remembers which faults hit which things, so that each outcome is reported with the ids of its faults.

Role: pure. Every loss gets exactly one outcome. A thing that is hit again before it has recovered belongs to both
faults. If it then fails, only the last fault counts the failure, and its outcome in the others is `..._hit_again`.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.gcs.history.events import COUNTED, FAILED, NAME_CHARS_MAX, Example, clip

Report = Callable[[float, str, str, Example], None]
"""Receives the time, the kind of a counted event, the fault, and the thing."""


class Losses:
    """The open losses of one subject. `kind` is that of the loss."""

    def __init__(self, kind: str, report: Report) -> None:
        self._kind = kind
        self._report = report
        self.open: dict[bytes, tuple[str, dict[str, float]]] = {}
        """The losses without an outcome, by id: the item's name, and the time at which each fault hit it."""

    def lose(self, thing_id: bytes, name: str, fault: str, now_s: float, node_id: bytes = b"") -> None:
        name, faults = self.open.setdefault(thing_id, (clip(name, NAME_CHARS_MAX), {}))
        if fault not in faults:
            faults[fault] = now_s
            self._report(now_s, self._kind, fault, Example(thing_id, name, node_id))

    def resume(self, thing_id: bytes, name: str, fault: str, now_s: float) -> None:
        """Takes over a loss that another process has reported."""
        self.open[thing_id] = clip(name, NAME_CHARS_MAX), {fault: now_s}

    def settle(self, thing_id: bytes, kind: str, now_s: float, node_id: bytes = b"") -> str:
        """Reports the outcome if the thing was lost. Returns the last fault that hit it, or ''."""
        name, faults = self.open.pop(thing_id, ("", {}))
        last = next(reversed(faults), "")
        for fault, since_s in faults.items():
            counted = COUNTED[kind]
            outcome = f"{counted.subject}_hit_again" if counted.effect == FAILED and fault != last else kind
            self._report(now_s, outcome, fault, Example(thing_id, name, node_id, max(0.0, now_s - since_s)))
        return last

    def settle_all(self, kind: str, now_s: float) -> None:
        for thing_id in list(self.open):
            self.settle(thing_id, kind, now_s)
