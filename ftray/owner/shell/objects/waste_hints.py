"""Logs one hint if the program's time goes into deserialising one object, or sending one argument, again and again.

Role: shell. Only values that are too large to be inline are timed. The owner of the object logs
the hint, so that many workers cause only one. The code of a library gets none, since its user could not follow it.

A burst of calls takes all of its caller's time, even if the tasks then run for an hour. So sending is judged only once
the stored argument is freed, which is after its calls have ended.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Hashable
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

from msgspec import Struct

from ftray.base import system
from ftray.base.dicts import put_bounded
from ftray.base.ids import short_object
from ftray.base.serialization.codec import Serialized
from ftray.base.wire.messages import PeerHello, PushActorTask, PushTask
from ftray.base.wire.peer_messages import PeerQuery
from ftray.base.wire.text import visible
from ftray.owner.shell.runtime.state import Runtime

if TYPE_CHECKING:
    from ftray.owner.shell.rpc.peers import Peers, Reply

log = logging.getLogger("ftray.worker")

STEP_MIN_S = 0.000_5
"""A shorter step is not recorded."""
SPENT_MIN_S = 2.0
REPEATS_MIN = 5
STREAKS_MAX = 256
LOADING_SHARE_MIN = 0.5
SENDING_SHARE_MIN = 0.25
"""Lower, because each call then spends about as long again on deserialising the argument."""
PIECES = 8
PIECE_BYTES = 64
LIBRARIES = ("ftray.", "ray.")
_API_PATH = ("ftray.api.", "ftray.driver.", "ftray.owner.", "ftray.worker.", "ftray.compat.patches.")
"""The modules between a caller of the API and this one."""
_PUT_ONCE = (
    "If the value does not change, store it once with ftray.put(value, cached=True), and pass that reference. Each "
    "process then deserialises it once."
)
_MAKE_ROOM = "It does not stay cached: raise the setting cached_bytes_max, or object_store_memory if it has arrays."


class WasteFound(PeerQuery):
    """Asks an owner to log a hint about one of its objects."""

    what = "waste_found"
    text: str


class Argument(NamedTuple):
    function_name: str
    position: int | str
    value_id: int
    """The value's `id()`."""


class Streak(Struct):
    """The repeats of one step."""

    since_s: float
    last_s: float
    spent_s: float = 0.0
    repeats: int = 0
    sample: Any = None
    """What identifies the contents of the step's value, if the key does not."""

    def share(self, now_s: float) -> float:
        return self.spent_s / (now_s - self.since_s)


class Streaks:
    """Measures the time spent on repeating steps. The first time does not count: it may include imports."""

    def __init__(self) -> None:
        self._by_key: dict[Hashable, Streak] = {}

    def add(self, key: Hashable, duration_s: float, now_s: float) -> Streak | None:
        """Records a step that has just ended. Returns its streak if that is long enough to be judged."""
        streak = self._by_key.pop(key, None)
        if streak is None:
            streak = Streak(now_s, now_s)
        else:
            streak.spent_s += min(duration_s, now_s - streak.last_s)  # The steps of several threads overlap.
            streak.repeats += 1
            streak.last_s = now_s
        put_bounded(self._by_key, key, streak, STREAKS_MAX)
        return streak if streak.spent_s >= SPENT_MIN_S and streak.repeats >= REPEATS_MIN else None

    def restart(self, key: Hashable) -> None:
        self._by_key.pop(key, None)


class WasteHints:
    """Methods are called without the runtime's lock unless noted."""

    def __init__(self, runtime: Runtime, peers: Peers) -> None:
        self._runtime = runtime
        self._peers = peers
        self._streaks = Streaks()
        self._has_hinted = False
        self.times_calls = False
        """Whether calls are to be timed, because an earlier one has had a large argument."""
        self.suspects: dict[bytes, tuple[Argument, Streak]] = {}
        """The stored argument, if any, whose streak is judged when it is freed."""
        peers.serve(WasteFound, self._on_found)

    def on_loaded(
        self, object_id: bytes, duration_s: float, is_cached: bool, call: PushTask | PushActorTask | None
    ) -> None:
        """A stored object has been deserialised: as an argument of `call`, or else for `get`."""
        if (streak := self._add(object_id, duration_s)) is None:
            return
        name = _user_caller() if call is None else self._runtime.features.user_function(call)
        share = streak.share(streak.last_s)
        with self._runtime.lock:
            self._streaks.restart(object_id)
            entry = self._runtime.entries.get(object_id)
            if not name or share < LOADING_SHARE_MIN or entry is None:
                return
            text = visible(
                f"{name} deserialises the same object ({short_object(object_id)}) again and again, which has taken "
                f"{share:.0%} of its process's time. {_MAKE_ROOM if is_cached else _PUT_ONCE}"
            )
            if entry.owner is None:
                self._log(text)
            elif (channel := self._peers.link_to(entry.owner, entry.owner_endpoint)) is not None:
                self._peers.ask(channel, WasteFound(text), lambda answer: None)
                self._runtime.flush()

    def on_sent(self, argument: Argument, value: Serialized, object_id: bytes, duration_s: float) -> None:
        """A large argument has been serialized and stored as this object."""
        if (streak := self._add(argument, duration_s)) is None or self.suspects:
            return
        if streak.sample is None:
            streak.sample = _sample_of(value)
            return
        is_suspect = _user_caller() and _matches(value, streak.sample)
        with self._runtime.lock:
            if is_suspect:
                self.suspects[object_id] = argument, streak
            else:
                self._streaks.restart(argument)

    def on_freed(self, object_id: bytes) -> None:
        """Judges one of the `suspects`. Under the lock."""
        argument, streak = self.suspects.pop(object_id)
        self._streaks.restart(argument)
        share = streak.share(system.perf_counter())
        if share >= SENDING_SHARE_MIN:
            position = argument.position + 1 if isinstance(argument.position, int) else argument.position
            self._log(
                f"{argument.function_name} gets the same large argument {position!r} by value again and again, and "
                f"sending it has taken {share:.0%} of its caller's time. {_PUT_ONCE}"
            )

    def _add(self, key: Hashable, duration_s: float) -> Streak | None:
        if self._has_hinted or not self._runtime.config.hint_at_wasted_time:
            return None
        with self._runtime.lock:
            return self._streaks.add(key, duration_s, system.perf_counter())

    def _on_found(self, reader: PeerHello, query: WasteFound, reply: Reply) -> None:
        self._log(query.text)
        reply(b"")

    def _log(self, text: str) -> None:
        if not self._has_hinted:
            self._has_hinted = True
            log.warning("%s", text)


def _user_caller() -> str:
    """The name of the function that has called the API in this thread, or '' for a library or a thread of ftray."""
    for frame, _ in walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module == "threading" or (module.startswith(LIBRARIES) and not module.startswith(_API_PATH)):
            break
        if not module.startswith(_API_PATH):
            return module if frame.f_code.co_name == "<module>" else frame.f_code.co_qualname
    return ""


def _sample_of(value: Serialized) -> int | list[bytes]:
    """The checksum of the largest buffer, or pieces of the pickle if that is larger. A pickle has no stable checksum,
    because it may also contain the call's small arguments."""
    largest = max(value.buffers, key=len, default=b"")
    if len(largest) > len(value.inband):
        return crc32(largest)
    starts = [len(value.inband) * (number + 1) // (PIECES + 1) for number in range(PIECES)]
    return [value.inband[start : start + PIECE_BYTES] for start in starts]


def _matches(value: Serialized, sample: int | list[bytes]) -> bool:
    return _sample_of(value) == sample if isinstance(sample, int) else all(piece in value.inband for piece in sample)
