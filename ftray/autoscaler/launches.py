"""The life of each launch: reconciles its record with the provider's machines and the cluster's nodes.

Role: pure. It queues effects, and the shell reports the outcome of each.

    REQUESTED ──node joins──► JOINED ──idle──► DRAINING ──node exits──► TERMINATING ──machine gone──► (no record)
        └──refused, ended, late or unneeded──────┴──node dies───────────────┘

Rules
- A provider call or a drain follows the commit of the record that asks for it. Only a leader can commit, and its
  successor sees the record. So a deposed leader can only repeat what the next one does.
- A record is deleted when a list, begun after all other calls for it, lacks its machine. If the machine was never
  listed, that must be `VISIBLE_MS` after its launch, since lists may lag.
- A machine without a record is terminated only if its launch id has this cluster's prefix.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ftray.autoscaler.provider import Failure, Machine, MachineState, ProviderError
from ftray.autoscaler.records import LaunchRecord, Phase
from ftray.autoscaler.spec import NodeType
from ftray.base.backoff import Backoff
from ftray.gcs.state.tables import NodeRecord, NodeState

CALLS_MAX = 8
"""Concurrent calls to launch or terminate."""
ATTEMPTS_MAX = 3
"""Unanswered calls for one launch."""
VISIBLE_MS = 15_000.0
INHERITED_MS = 3_000.0
"""How long a new leader leaves an unlisted launch to its predecessor's call."""
LIST_MIN_MS = 200.0
LIST_CHANGING_MS = 10_000.0
LIST_STEADY_MS = 30_000.0
DRAIN_RETRY_MS = 2_000.0
PROVIDER_BACKOFF_MS = Backoff(1_000.0, 30_000.0)
TYPE_BACKOFF_MS = Backoff(1_000.0, 120_000.0)
RETRY_AFTER_MAX_MS = 600_000.0
SHORT_LIFE_MS = 10_000.0
"""A node that dies this soon after joining has had a short life. Such nodes are replaced with backoff."""
SHORT_LIVES_FREE = 5
"""How many short lives of one node type are tolerated before the backoff begins."""
SHORT_LIVES_FORGOTTEN_MS = 300_000.0
"""The time without a short life after which the backoff is reset."""
UNKNOWN_TYPE = NodeType(name="unknown", resources={})


class Store(NamedTuple):
    """Effect: commit the record, or delete it if None. Report with `on_stored`."""

    launch_id: str
    record: LaunchRecord | None


class Start(NamedTuple):
    """Effect: call `Provider.launch`. Report with `on_started`."""

    record: LaunchRecord


class Terminate(NamedTuple):
    """Effect: call `Provider.terminate`. Report with `on_terminated`."""

    machine: Machine


class ListMachines(NamedTuple):
    """Effect: call `Provider.machines`. Report with `on_listed`."""


class Cordon(NamedTuple):
    """Effect: place no more actors or bundles on the node. One that arrived before the drain could block it."""

    node_id: bytes


class Drain(NamedTuple):
    """Effect: ask the node to drain. It is repeated until the node's record shows that."""

    node_id: bytes
    reason: str
    only_lossless: bool


class Note(NamedTuple):
    """Effect: tell the user of a decision. `kind` is `launched`, `failed`, `draining` or `removed`."""

    kind: str
    text: str


Effect = Store | Start | Terminate | ListMachines | Cordon | Drain | Note


@dataclass(slots=True)
class Tracked:
    """A launch's record, and what only this leader knows about it."""

    record: LaunchRecord
    since_ms: float
    """When this leader learned of the launch."""
    changed_ms: float
    """The end of the launch's last commit or call."""
    storing: bool = False
    calling: bool = False
    deleted: bool = False
    accepted: bool = False
    attempts: int = 0
    retry_ms: float = -inf
    visible_ms: float = -inf
    """The time from which a listing is sure to show the launch's machine, if there is one."""
    machines: Sequence[Machine] = ()
    listed_ms: float | None = None
    """When a listing last showed the launch's machine."""
    running_ms: float | None = None
    """When the launch's machine left the queue, and again when it began to run."""
    joined_ms: float | None = None
    node: NodeRecord | None = None
    error: str = ""

    @property
    def pending(self) -> bool:
        return bool(self.machines) and self.machines[0].state is MachineState.PENDING

    @property
    def queued(self) -> bool:
        return self.pending and self.machines[0].queued

    @property
    def name(self) -> str:
        return f"{self.record.node_type.name} {self.record.launch_id}"


class FailureStreak:
    """Counts failures in a row, and says until when to wait. The first `free` failures cause no delay."""

    def __init__(self, pauses_ms: Backoff, free: int = 0) -> None:
        self._pauses_ms = pauses_ms
        self._free = free
        self.failures = 0
        self.failed_ms = self.until_ms = -inf
        self.reason = ""

    def fail(self, now_ms: float, began_ms: float, reason: str, at_least_ms: float = 0.0) -> None:
        """Attempts that began before the last failure are part of it, so a failed batch counts once."""
        if began_ms >= self.failed_ms:
            self.failures = self.failures + 1
            self.failed_ms = now_ms
        earlier = self.failures - self._free - 1
        delay_ms = self._pauses_ms.pause(earlier) if earlier >= 0 else 0.0
        self.until_ms = max(self.until_ms, now_ms + max(delay_ms, at_least_ms))
        self.reason = reason

    def reset(self) -> None:
        self.failures = 0
        self.until_ms = -inf
        self.reason = ""

    def left_s(self, now_ms: float) -> float:
        return round(max(0.0, self.until_ms - now_ms) / 1000.0, 3)


class Launches:
    """Tracks each launch, from its request until its machine is gone. `prefix` starts the launch ids of this
    cluster."""

    def __init__(self, prefix: str, records: Iterable[LaunchRecord], now_ms: float) -> None:
        self._prefix = prefix
        self.effects: list[Effect] = []
        self.tracked = {
            each.launch_id: Tracked(
                each, now_ms, now_ms, retry_ms=now_ms + INHERITED_MS, visible_ms=now_ms + VISIBLE_MS
            )
            for each in records
        }
        self.listing = FailureStreak(PROVIDER_BACKOFF_MS)
        self.calls = FailureStreak(PROVIDER_BACKOFF_MS)
        self.failures: dict[str, FailureStreak] = defaultdict(lambda: FailureStreak(TYPE_BACKOFF_MS))
        self.short_lives = defaultdict[str, FailureStreak](lambda: FailureStreak(PROVIDER_BACKOFF_MS, SHORT_LIVES_FREE))
        self.totals = Counter(launched=0, failed=0, removed=0)
        self.listed_ms = -inf
        """When the last successful list began."""
        self.wake_ms = inf
        """When `reconcile` has work without a further event."""
        self._listing_since_ms: float | None = None
        self._list_now = True
        self._call_began_ms: dict[str, float] = {}

    def is_ours(self, launch_id: str) -> bool:
        return launch_id.startswith(self._prefix)

    def is_due(self, time_ms: float, now_ms: float) -> bool:
        """Whether the time has come. If not, asks for a call of `reconcile` then."""
        if time_ms > now_ms:
            self.wake_ms = min(self.wake_ms, time_ms)
        return time_ms <= now_ms

    def provider_works(self, now_ms: float) -> bool:
        return self.listed_ms > -inf and not self.listing.failures and self.is_due(self.calls.until_ms, now_ms)

    def retry_now(self) -> None:
        """The configuration has changed, which may have removed the cause of failures."""
        for backoff in (self.listing, self.calls, *self.failures.values(), *self.short_lives.values()):
            backoff.reset()
        self._list_now = True

    # --- decisions of the caller --------------------------------------------------------------------------------------

    def request(self, suffix: str, node_type: NodeType, reason: str, now_ms: float, wall_s: float) -> None:
        record = LaunchRecord(self._prefix + suffix, node_type, Phase.REQUESTED, reason, wall_s)
        if record.launch_id not in self.tracked:
            launch = self._add(record, now_ms)
            self._note("launched", f"launching {launch.name}: {reason}")

    def remove(self, launch: Tracked, reason: str, drain: bool = True, only_lossless: bool = False) -> None:
        if launch.storing or launch.record.phase is Phase.TERMINATING:
            return
        if not drain or launch.record.phase is Phase.REQUESTED:
            self._end(launch, reason)
        elif launch.record.phase is Phase.JOINED and launch.node is not None:
            self.effects.append(Cordon(launch.node.node_id))
            launch.record = replace(launch.record, only_lossless=only_lossless)
            self._move(launch, Phase.DRAINING, reason)
            self._note("draining", f"draining {launch.name}: {reason}")

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def on_stored(self, launch_id: str, now_ms: float) -> None:
        launch = self.tracked[launch_id]
        launch.storing = False
        launch.changed_ms = now_ms
        if launch.deleted:
            del self.tracked[launch_id]

    def on_started(self, launch_id: str, error: ProviderError | None, now_ms: float) -> None:
        launch = self._end_call(launch_id, error, now_ms)
        if error is None or error.failure is Failure.UNAVAILABLE:
            launch.accepted = error is None
            launch.attempts = launch.attempts + 1
            if launch.listed_ms is None:
                launch.visible_ms = now_ms + VISIBLE_MS
        elif error.failure is not Failure.RATE_LIMIT:
            launch.attempts = ATTEMPTS_MAX
            backoff = self.failures[launch.record.node_type.name]
            backoff.fail(now_ms, launch.since_ms, str(error), _retry_after_ms(error))

    def on_terminated(self, machine: Machine, error: ProviderError | None, now_ms: float) -> None:
        launch = self._end_call(machine.launch_id, error, now_ms)
        launch.attempts += 1
        launch.retry_ms = now_ms + PROVIDER_BACKOFF_MS.pause(launch.attempts)
        if error is None:  # Its duplicates come first at the next call.
            launch.machines = [each for each in launch.machines if each.name != machine.name]

    def _end_call(self, launch_id: str, error: ProviderError | None, now_ms: float) -> Tracked:
        launch = self.tracked[launch_id]
        began_ms = self._call_began_ms.pop(launch_id)
        launch.calling = False
        launch.changed_ms = now_ms
        launch.error = str(error or "")
        if error is not None and error.failure in (Failure.RATE_LIMIT, Failure.UNAVAILABLE):
            self.calls.fail(now_ms, began_ms, str(error), _retry_after_ms(error))
        elif began_ms >= self.calls.failed_ms:
            self.calls.reset()
        return launch

    def on_listed(self, outcome: Sequence[Machine] | ProviderError, now_ms: float, wall_s: float) -> None:
        began_ms, self._listing_since_ms = self._listing_since_ms, None
        assert began_ms is not None
        if isinstance(outcome, ProviderError):
            if str(outcome) != self.listing.reason:
                self.effects.append(Note("failed", f"cannot list the machines: {outcome}"))
            self.listing.fail(now_ms, began_ms, str(outcome), _retry_after_ms(outcome))
            self._list_now = True
            return
        self.listing.reset()
        self.listed_ms = began_ms
        found: dict[str, list[Machine]] = {}
        for machine in outcome:
            found.setdefault(machine.launch_id, []).append(machine)
        for launch_id in found:
            if launch_id not in self.tracked and self.is_ours(launch_id):
                reason = "its launch was abandoned before the machine appeared"
                self._add(LaunchRecord(launch_id, UNKNOWN_TYPE, Phase.TERMINATING, reason, wall_s), now_ms)
        for launch_id, launch in self.tracked.items():
            was_pending = launch.pending
            launch.machines = sorted(found.get(launch_id, ()), key=lambda each: each.state is MachineState.ENDED)
            if launch.machines:
                launch.accepted = True
                launch.listed_ms = now_ms
                launch.visible_ms = -inf
                if launch.queued:
                    launch.running_ms = None
                elif launch.running_ms is None or (was_pending and not launch.pending):
                    launch.running_ms = now_ms

    # --- reconciling --------------------------------------------------------------------------------------------------

    def observe(self, nodes: Mapping[str, NodeRecord], join_timeout_ms: float, now_ms: float) -> None:
        """Moves each launch to the phase that its node and its machine call for. `nodes` is by launch id."""
        self.wake_ms = inf
        for launch_id, launch in self.tracked.items():
            node = launch.node = nodes.get(launch_id)
            phase = launch.record.phase
            type_name = launch.record.node_type.name
            if launch.storing or phase is Phase.TERMINATING:
                continue
            if sum(each.state is not MachineState.ENDED for each in launch.machines) > 1:
                self._end(launch, "the provider started more than one machine for it")
            elif node is None and phase is Phase.REQUESTED:
                if problem := self._problem(launch, join_timeout_ms, now_ms):
                    self.failures[type_name].fail(now_ms, launch.since_ms, problem)
                    self._end(launch, problem, "failed")
            elif node is None or node.state is NodeState.DEAD:
                self._on_node_gone(launch, now_ms)
            elif phase is Phase.REQUESTED:
                launch.joined_ms = now_ms
                launch.error = ""
                self.failures[type_name].reset()
                self._move(launch, Phase.JOINED, launch.record.reason)
            elif node.draining and phase is Phase.JOINED:
                self._move(launch, Phase.DRAINING, node.draining)

    def _problem(self, launch: Tracked, join_timeout_ms: float, now_ms: float) -> str:
        """Why a launch without a node has failed, or ''."""
        if launch.calling or launch.queued:
            return ""
        if not launch.accepted:
            return launch.error if launch.attempts >= ATTEMPTS_MAX else ""
        if launch.machines and launch.machines[0].state is MachineState.ENDED:
            return f"its machine ended before the node joined: {launch.machines[0].reason or 'no reason is known'}"
        if not launch.machines and launch.listed_ms is not None and self.listed_ms >= launch.listed_ms + VISIBLE_MS:
            return "its machine disappeared before the node joined"
        if self.is_due(max(launch.running_ms or launch.changed_ms, launch.changed_ms) + join_timeout_ms, now_ms):
            if launch.pending:
                return (
                    f"its machine did not start within join_timeout_s = {join_timeout_ms / 1000.0:g} "
                    f"({launch.machines[0].reason}): remove the cause, or raise join_timeout_s if it is only slow"
                )
            return (
                f"its node did not join within join_timeout_s = {join_timeout_ms / 1000.0:g}: check the machine's log, "
                "and that it can reach the heads"
            )
        return ""

    def _on_node_gone(self, launch: Tracked, now_ms: float) -> None:
        if launch.record.phase is Phase.DRAINING:
            self._end(launch, launch.record.reason)
            return
        cause = launch.node.cause if launch.node is not None else None
        reason = f"its node died: {cause.reason}" if cause is not None and cause.reason else "its node died"
        joined_ms = now_ms if launch.record.phase is Phase.REQUESTED else launch.joined_ms
        if joined_ms is not None and now_ms - joined_ms < SHORT_LIFE_MS:
            backoff = self.short_lives[launch.record.node_type.name]
            if now_ms - backoff.failed_ms > SHORT_LIVES_FORGOTTEN_MS:
                backoff.reset()
            backoff.fail(now_ms, launch.since_ms, f"nodes keep dying right after they join; the last time, {reason}")
        self._end(launch, reason)

    def reconcile(self, now_ms: float) -> None:
        """Makes the calls and drains that the committed records ask for."""
        for launch in self.tracked.values():
            phase = launch.record.phase
            if launch.storing or launch.calling:
                continue
            if phase is Phase.REQUESTED:
                if not launch.accepted and launch.attempts < ATTEMPTS_MAX and self.provider_works(now_ms):
                    self._call(launch, Start(launch.record), now_ms)
            elif phase is Phase.DRAINING:
                if launch.node is not None and not launch.node.draining and self.is_due(launch.retry_ms, now_ms):
                    launch.retry_ms = now_ms + DRAIN_RETRY_MS
                    self.is_due(launch.retry_ms, now_ms)
                    self.effects.append(Drain(launch.node.node_id, launch.record.reason, launch.record.only_lossless))
            elif phase is Phase.TERMINATING:
                if launch.machines:
                    self._call(launch, Terminate(launch.machines[0]), now_ms)
                elif self.listed_ms > max(launch.changed_ms, launch.visible_ms):
                    launch.storing = launch.deleted = True
                    self.effects.append(Store(launch.record.launch_id, None))
        if self._listing_since_ms is None and self.is_due(self._next_list_ms(), now_ms):
            self._listing_since_ms = now_ms
            self._list_now = False
            self.effects.append(ListMachines())

    def _next_list_ms(self) -> float:
        """Lists often right after a change, and less often the longer a machine stays pending."""
        if self._list_now:
            return self.listing.until_ms
        changing = (each for each in self.tracked.values() if each.record.phase in (Phase.REQUESTED, Phase.TERMINATING))
        changed_ms = max((each.changed_ms for each in changing), default=None)
        if changed_ms is None:
            return self.listed_ms + LIST_STEADY_MS
        return self.listed_ms + min(max(LIST_MIN_MS, (self.listed_ms - changed_ms) / 3), LIST_CHANGING_MS)

    def _call(self, launch: Tracked, effect: Start | Terminate, now_ms: float) -> None:
        calls_max = 1 if self.calls.failures else CALLS_MAX
        if len(self._call_began_ms) < calls_max and self.is_due(max(launch.retry_ms, self.calls.until_ms), now_ms):
            launch.calling = True
            self._call_began_ms[launch.record.launch_id] = now_ms
            self.effects.append(effect)

    def _add(self, record: LaunchRecord, now_ms: float) -> Tracked:
        launch = self.tracked[record.launch_id] = Tracked(record, now_ms, now_ms, storing=True)
        self.effects.append(Store(record.launch_id, record))
        return launch

    def _move(self, launch: Tracked, phase: Phase, reason: str) -> None:
        launch.record = replace(launch.record, phase=phase, reason=reason)
        launch.storing = True
        launch.attempts = 0
        launch.retry_ms = -inf
        launch.error = ""
        self.effects.append(Store(launch.record.launch_id, launch.record))

    def _end(self, launch: Tracked, reason: str, kind: str = "removed") -> None:
        self._move(launch, Phase.TERMINATING, reason)
        self._note(kind, f"{'giving up' if kind == 'failed' else 'terminating'} {launch.name}: {reason}")

    def _note(self, kind: str, text: str) -> None:
        if kind in self.totals:
            self.totals[kind] += 1
        self.effects.append(Note(kind, text))


def _retry_after_ms(error: ProviderError) -> float:
    return min(error.retry_after_s * 1000.0, RETRY_AFTER_MAX_MS) if error.retry_after_s > 0 else 0.0
