"""The actors or placement groups that wait for room, and which of them are worth another search.

Role: pure, for the leader's managers. Requests wait in *lines*, oldest first. While the first of a line does not fit,
none of the others does. So freed resources make only the first one *due*, and the next one is due when that has left.

| line | members | the first is due when |
| --- | --- | --- |
| a shortage | need the same amount of a resource, and the whole cluster has less free | some of it is freed |
| a kind | are equal requests | anything is freed |

A request starts in the line of a shortage if there is one, because that also unites requests whose other amounts
differ. Once it fails for another reason, it stays with its kind, so that no line moves back and forth. All requests are
due when the nodes change, since they may have become infeasible.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from itertools import count
from math import inf
from typing import NamedTuple

from ftray.gcs.state.placement import Placement

_ANY = ""
"""The resource of the lines of kinds."""


class _Place(NamedTuple):
    number: int
    resource: str
    line: Hashable
    """The units of the resource, or the kind."""


class WaitingLines:
    def __init__(self, placement: Placement) -> None:
        self._placement = placement
        placement.watchers.append(self.on_freed)
        self._places: dict[bytes, _Place] = {}
        self._lines: dict[str, dict[Hashable, OrderedDict[bytes, None]]] = {}
        self._numbers = count()
        self._timers: dict[bytes, float] = {}
        self._freed: set[str] = set()
        self._are_all_due = False
        self.due: OrderedDict[bytes, None] = OrderedDict()
        """The manager takes these from the front, and then calls `wait` or `leave`."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._places

    def __len__(self) -> int:
        return len(self._places)

    def on_freed(self, resources: Iterable[str] | None) -> None:
        """None means that any request may have another outcome now."""
        if resources is None:
            self._are_all_due = True
        elif self._places:
            self._freed.update(resources, [_ANY])

    def collect(self, now_ms: float) -> None:
        """Adds to `due` what the events since the last call, and the time, have made due."""
        if self._are_all_due:
            found = list(self._places)
        else:
            found = [next(iter(line)) for name in self._freed for line in self._lines.get(name, {}).values()]
            found += [key for key, wake_ms in self._timers.items() if wake_ms <= now_ms]
        self._are_all_due = False
        self._freed.clear()
        for key in sorted(found, key=self._places.__getitem__):
            self._timers.pop(key, None)
            self.due[key] = None

    def next_wake_ms(self) -> float:
        return min(self._timers.values(), default=inf)

    def wait(self, key: bytes, kind: Hashable, asked: Mapping[str, int], wake_ms: float) -> None:
        """A request has not been placed. It needs the units `asked` in all, and is due at `wake_ms` at the latest."""
        old = self._places.get(key)
        if old is None:
            shortages = sorted(asked.items())
        else:
            shortages = [each for each in asked.items() if each == (old.resource, old.line)]
        resource, line = next((each for each in shortages if self._placement.lacks(*each)), (_ANY, kind))
        new = _Place(next(self._numbers) if old is None else old.number, resource, line)
        if new != old:
            self._leave_line(key)
            self._places[key] = new
            self._lines.setdefault(resource, {}).setdefault(line, OrderedDict())[key] = None
        self.set_timer(key, wake_ms)

    def set_timer(self, key: bytes, wake_ms: float) -> None:
        if wake_ms < inf:
            self._timers[key] = wake_ms
        else:
            self._timers.pop(key, None)

    def leave(self, key: bytes) -> None:
        self._leave_line(key)
        self._timers.pop(key, None)
        self.due.pop(key, None)

    def _leave_line(self, key: bytes) -> None:
        place = self._places.pop(key, None)
        if place is None:
            return
        lines = self._lines[place.resource]
        line = lines[place.line]
        was_first = next(iter(line)) == key
        del line[key]
        if not line:
            del lines[place.line]
            if not lines:
                del self._lines[place.resource]
        elif was_first:
            following = next(iter(line))
            self.due[following] = None
            self.due.move_to_end(following, last=False)
