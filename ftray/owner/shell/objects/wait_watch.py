"""Knows which threads wait for objects, and asks the raylet about the waits that last.

Role: shell, under the runtime's lock. All waits share one timer, so a short wait costs no timer and no message.

Rules
- No thread ever waits for an explanation. It is requested shortly before a timeout, and used if it has arrived.
- A short timeout may belong to a polling loop. So its requests are rationed, and a recent explanation is used again.
- A worker that waits without a timeout has its raylet look for a deadlock: after `CHECK_AFTER_S`, then ever more
  rarely. A deadlock nearly always begins with a new wait, so the first check finds it.

Rejected: asking after the timeout (the error would be late), or when the error is printed (the cause may be gone).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import islice
from math import inf
from typing import NamedTuple

from msgspec import Struct

from ftray.base import system
from ftray.base.dicts import put_bounded
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.reactor import Timer
from ftray.base.wire.wait_messages import CheckForDeadlock, ExplainWaits, WaitsExplained
from ftray.base.wire.wait_queries import Notice
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter

OBJECTS_SHOWN = 5
EXPLANATIONS_MAX = 100
CHECK_AFTER_S = 3.0
CHECK_GROWTH = 4
CHECK_PAUSE_MAX_S = 600.0
LEAD_SHARE = 0.4
LEAD_MAX_S = 1.0
"""An explanation is requested this share of the timeout ahead of it, but no earlier than this."""
PATIENCE_SHARE = 0.8
"""The part of that time which the raylet may use."""
TIMEOUT_MIN_S = 0.2
"""A shorter timeout leaves no time to ask. It is explained once the same object has been polled for `POLLED_S`."""
POLLED_S = 1.0
SHORT_TIMEOUT_S = 2.0
RATION_PERIOD_S = 5.0
RATION_BURST = 8
FRESH_S = 2.0
"""An older explanation is shown with its age."""
REMEMBERED_MAX = 10_000
SIMILAR_PAUSE_S = 60.0


class Wait(Struct, gc=False, eq=False):
    call: str
    object_ids: Collection[bytes]
    has_timeout: bool
    number: int
    thread: int
    context: TaskContext | None
    since_s: float
    report_after_s: float | None
    """When the explanation is needed, counted from the start. None stands for the warning of a slow `get`."""
    is_planned: bool = False
    """Whether the following times are set. Most waits end before the timer sets them."""
    check_s: float = inf
    """When to look for a deadlock."""
    explain_s: float = inf
    """When to request the explanation."""


class _Explanation(NamedTuple):
    own_reason: str
    """What this process knew when it asked. If that has changed, the explanation is out of date."""
    asked_s: float
    text: str


class Notices:
    """Decides which warnings a driver prints. Several nodes may find the same problem, and find it again later."""

    def __init__(self) -> None:
        self._keys: dict[str, float] = {}
        self._kinds: dict[str, float] = {}

    def is_new(self, notice: Notice, now_s: float) -> bool:
        is_known = any(key in self._keys for key in notice.keys)
        for key in notice.keys:
            put_bounded(self._keys, key, now_s, REMEMBERED_MAX)
        if is_known or now_s < self._kinds.get(notice.kind, -inf) + SIMILAR_PAUSE_S:
            return False
        put_bounded(self._kinds, notice.kind, now_s, REMEMBERED_MAX)
        return True


class WaitWatch:
    """`describe` gives this process's own knowledge of a pending object."""

    def __init__(self, runtime: Runtime, raylet: RayletClient, describe: Callable[[bytes], str]) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._describe = describe
        self.waits: dict[Waiter, Wait] = {}
        """A thread removes its own entry, without the lock."""
        self.notices = Notices()
        self._count = 0
        self._timer: Timer | None = None
        self._timer_s = inf
        self._horizon_s = 0.0
        """A wait without its own `report_after_s` needs nothing for so long. A timer within this time plans it."""
        self._explanations: dict[bytes, _Explanation] = {}
        self._ration_s = -inf
        """When the whole ration is available again."""
        self._polled_id = b""
        self._poll_due_s = inf

    def begin(
        self,
        waiter: Waiter,
        call: str,
        object_ids: Collection[bytes],
        has_timeout: bool,
        report_after_s: float | None = 0.0,
    ) -> None:
        """The calling thread is about to block. After `report_after_s`, if given, it will ask for the `reasons`.

        None stands for the warning of a slow `get`. Only a driver's is explained: each worker would repeat the text.
        """
        now_s = system.monotonic()
        self._count = number = self._count + 1
        wait = Wait(
            call, object_ids, has_timeout, number, system.get_ident(), current_task.get(), now_s, report_after_s
        )
        self.waits[waiter] = wait
        if report_after_s or now_s + self._horizon_s < self._timer_s:
            self._plan(wait)
            self._schedule(min(wait.explain_s, wait.check_s, now_s + self._horizon_s), now_s)

    def _plan(self, wait: Wait) -> None:
        config = self._runtime.config
        warning_s = config.wait_warning_ms / 1000.0
        self._horizon_s = min(CHECK_AFTER_S, max(TIMEOUT_MIN_S, warning_s) * (1 - LEAD_SHARE))
        wait.is_planned = True
        if wait.report_after_s is None:
            wait.report_after_s = warning_s if self._runtime.is_driver and config.warn_of_deadlocks else 0.0
        if wait.report_after_s >= TIMEOUT_MIN_S:
            wait.explain_s = wait.since_s + wait.report_after_s - min(wait.report_after_s * LEAD_SHARE, LEAD_MAX_S)
        if wait.context is not None and not wait.has_timeout and config.warn_of_deadlocks:
            wait.check_s = wait.since_s + CHECK_AFTER_S

    def reasons(self, object_ids: list[bytes], timeout_s: float | None) -> list[str]:
        """Why each of these objects is still pending after a wait."""
        now_s = system.monotonic()
        if object_ids and timeout_s is not None and timeout_s < TIMEOUT_MIN_S:
            self._on_polled(object_ids, now_s)
        reasons = []
        causes: set[str] = set()
        for object_id in object_ids:
            reason = self._reason(object_id, now_s)
            first_line, _, cause = reason.partition("\n")
            reasons.append(f"{first_line} (for the same reason)" if cause and cause in causes else reason)
            causes.add(cause)
        return reasons

    def producer_of(self, object_id: bytes) -> tuple[bytes, bytes, bytes]:
        """The id of an object's task, and the node and id of its owner."""
        runtime = self._runtime
        entry = runtime.entries.get(object_id)
        if entry is None or entry.owner is None:
            return object_id[:TASK_ID_BYTES], runtime.node_id, runtime.worker_id
        node_id = parse_process_endpoint(entry.owner_endpoint).node_id or runtime.node_id
        return object_id[:TASK_ID_BYTES], node_id, entry.owner

    def _reason(self, object_id: bytes, now_s: float) -> str:
        own_reason = self._describe(object_id)
        known = self._explanations.get(object_id)
        if known is None or known.own_reason != own_reason or now_s > known.asked_s + 2 * RATION_PERIOD_S:
            return own_reason
        age_s = now_s - known.asked_s
        return known.text if age_s <= FRESH_S else f"{known.text}\n    (as of {age_s:.0f} s ago)"

    def _on_polled(self, object_ids: list[bytes], now_s: float) -> None:
        if object_ids[0] != self._polled_id:
            self._polled_id = object_ids[0]
            self._poll_due_s = now_s + POLLED_S
        elif now_s >= self._poll_due_s:
            self._poll_due_s = now_s + RATION_PERIOD_S
            if self._is_supported() and self._take_ration(now_s):
                self._ask(object_ids, LEAD_MAX_S, now_s)
                self._runtime.flush()

    def _is_supported(self) -> bool:
        return self._raylet.registered.message is not None and not self._runtime.closed

    def _schedule(self, due_s: float, now_s: float) -> None:
        if due_s < self._timer_s and self._is_supported():
            if self._timer is not None:
                self._timer.cancel()
            self._timer_s = min(due_s, now_s + CHECK_PAUSE_MAX_S)
            self._timer = self._runtime.reactor.call_later((self._timer_s - now_s) * 1000.0, self._on_timer)

    def _on_timer(self) -> None:
        now_s = max(system.monotonic(), self._timer_s)
        self._timer = None
        self._timer_s = inf
        waits = list(self.waits.values())
        for wait in waits:
            if not wait.is_planned:
                self._plan(wait)
        if any(wait.check_s <= now_s for wait in waits):
            self._raylet.send(CheckForDeadlock())
        for wait in waits:
            if wait.check_s <= now_s:
                wait.check_s = now_s + min((now_s - wait.since_s) * CHECK_GROWTH, CHECK_PAUSE_MAX_S)
            if wait.explain_s <= now_s and wait.report_after_s is not None:
                wait.explain_s = inf
                if wait.report_after_s >= SHORT_TIMEOUT_S or self._take_ration(now_s):
                    self._ask(wait.object_ids, wait.since_s + wait.report_after_s - now_s, now_s)
        self._schedule(min((min(wait.check_s, wait.explain_s) for wait in waits), default=inf), now_s)

    def _take_ration(self, now_s: float) -> bool:
        ration_s = max(self._ration_s, now_s) + RATION_PERIOD_S
        if ration_s > now_s + RATION_BURST * RATION_PERIOD_S:
            return False
        self._ration_s = ration_s
        return True

    def _remember(self, own_reasons: dict[bytes, str], texts: Iterable[str], asked_s: float) -> None:
        for (object_id, own_reason), text in zip(own_reasons.items(), texts):
            self._explanations.pop(object_id, None)
            if text:
                put_bounded(self._explanations, object_id, _Explanation(own_reason, asked_s, text), EXPLANATIONS_MAX)

    def _ask(self, object_ids: Iterable[bytes], left_s: float, now_s: float) -> None:
        pending = islice(filter(self._runtime.states.is_pending, object_ids), OBJECTS_SHOWN)
        own_reasons = {object_id: self._describe(object_id) for object_id in pending}

        def on_reply(reply: WaitsExplained | None, payload: bytes) -> None:
            self._remember(own_reasons, map("\n    ".join, reply.explanations if reply else ()), now_s)

        if own_reasons and left_s > 0:
            producers = tuple(map(self.producer_of, own_reasons))
            patience_ms = int(left_s * PATIENCE_SHARE * 1000)
            self._raylet.request(lambda number: ExplainWaits(number, producers, patience_ms), on_reply)
