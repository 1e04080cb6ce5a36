"""The placement group bundles of one node: prepare, commit and return.

Role: pure, on the ledger of `LeaseScheduler`. A *reservation* is all that the node holds for one attempt of one group.

    prepare ──► QUEUED ──granted──► PREPARED ──commit──► COMMITTED
                  │ refused             │ give_back          │ give_back
                  ▼                     ▼                    ▼
                 gone                  gone ◄─leases ended─ RETURNING

- Prepare takes all of a reservation's resources at once. If tasks use them, their leases are reclaimed as for an actor.
  It waits for the running tasks as long as other work would take its place. Otherwise it is refused after
  `PREPARE_WAIT_MS`, because other nodes hold their bundles meanwhile, and the GCS may find a node that is free.
- Commit offers the resources under the bundle's names (`ids.bundle_resources`). Leases that request those run in it.
- Give back withdraws the offer and ends the leases in the bundle. After the last one has ended, the resources are freed
  and the bundle is reported as returned.

Rules: requests are keyed by group and attempt, so they are idempotent. A request is answered even for an unknown
reservation. The methods return the effects for the shell, in order.

Rejected: separate ledgers for the node and each bundle (a lease would have to know its ledger; with their own names,
bundle resources are dispatched, recalled and shown like all others); freeing the resources while their workers are
still being killed.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct

from ftray.base.ids import BUNDLE, bundle_resources, group_resource
from ftray.gcs.state.commands import BundlesCommitted, BundlesPrepared, BundlesRefused, BundlesReturned
from ftray.raylet.scheduling.leases import LeaseScheduler
from ftray.raylet.scheduling.resources import ResourceSet

PREPARE_WAIT_MS = 5_000.0


class BundleToken(NamedTuple):
    """Identifies a reservation's request to the scheduler."""

    group_id: bytes
    attempt: int


class EndLeases(Struct, frozen=True):
    """Effect for the node: stop the work under these leases, then end the leases."""

    lease_ids: tuple[int, ...]
    reason: str
    preempted: bool = False
    """Tasks that cannot be retried may finish."""


type Report = BundlesPrepared | BundlesRefused | BundlesCommitted | BundlesReturned
"""A report that the node sends to the GCS."""
type BundleEffect = Report | EndLeases


class Stage(enum.IntEnum):
    QUEUED = 1
    PREPARED = 2
    COMMITTED = 3
    RETURNING = 4


class Reservation(Struct, eq=False):
    """The bundles held for one attempt of one group."""

    token: BundleToken
    bundles: dict[int, dict[str, float]]
    """Resources by index of the bundle."""
    since_ms: float
    stage: Stage = Stage.QUEUED
    lease_id: int = 0
    offered: dict[str, int] = {}
    """Units on offer, by name."""
    ends: tuple[int, ...] = ()
    """The leases in these bundles that must end before the bundles are returned."""
    reason: str = ""
    """Why the reservation is being returned."""
    preempted: bool = False


class BundleRow(Struct, frozen=True):
    """One reservation, as the status shows it."""

    group_id: bytes
    attempt: int
    stage: str
    bundles: dict[int, dict[str, float]]
    reason: str


class NodeBundles:
    def __init__(self, scheduler: LeaseScheduler, node_id: bytes) -> None:
        self._scheduler = scheduler
        self._node_id = node_id
        self._reservations: dict[BundleToken, Reservation] = {}
        self._by_group: dict[bytes, dict[BundleToken, Reservation]] = {}
        self._returning: dict[BundleToken, Reservation] = {}

    @property
    def returning(self) -> bool:
        """Whether `leases_ended` must be called when leases end."""
        return bool(self._returning)

    def held(self) -> tuple[BundleToken, ...]:
        """All reservations, for the report to the GCS after connecting."""
        return tuple(self._reservations)

    def rows(self) -> list[BundleRow]:
        return [
            BundleRow(*token, each.stage.name, each.bundles, each.reason) for token, each in self._reservations.items()
        ]

    def in_use(self) -> dict[BundleToken, bool]:
        """All reservations, and whether anything runs in each."""
        return {
            token: bool(self._scheduler.leases_on(each.offered)) or each.stage is Stage.RETURNING
            for token, each in self._reservations.items()
        }

    # --- requests from the GCS ----------------------------------------------------------------------------------------

    def prepare(
        self, group_id: bytes, attempt: int, bundles: Mapping[int, Mapping[str, float]], now_ms: float
    ) -> list[BundleEffect]:
        """Reserves these resources. The answer follows when they are `granted` or refused."""
        token = BundleToken(group_id, attempt)
        known = self._reservations.get(token)
        if known is not None:
            # The GCS is retrying because it got no answer.
            return [BundlesPrepared(*token, self._node_id)] if known.stage in (Stage.PREPARED, Stage.COMMITTED) else []
        effects: list[BundleEffect] = []
        former = [
            other
            for other in self._by_group.get(group_id, {}).values()
            if other.stage is not Stage.RETURNING and not other.bundles.keys().isdisjoint(bundles)
        ]
        if any(other.token.attempt > attempt for other in former):
            return []  # a stale request
        for other in former:
            effects += self._give_back(other, "its bundles are being rescheduled")
        reservation = Reservation(token, {index: dict(each) for index, each in bundles.items()}, now_ms)
        try:
            self._scheduler.allocate_dedicated(token, _sum(reservation.bundles.values()).amounts())
        except (TypeError, ValueError) as error:  # includes DemandError
            return [*effects, BundlesRefused(*token, self._node_id, str(error))]
        self._reservations[token] = reservation
        self._by_group.setdefault(group_id, {})[token] = reservation
        return effects

    def commit(self, group_id: bytes, attempt: int) -> list[BundleEffect]:
        """Makes the reserved resources available."""
        token = BundleToken(group_id, attempt)
        reservation = self._reservations.get(token)
        if reservation is None:
            return [BundlesReturned(*token, self._node_id, "the node does not hold it")]
        if reservation.stage is Stage.QUEUED:  # it was never reported as prepared
            return self._give_back(reservation, "it was committed before it was prepared")
        if reservation.stage is Stage.RETURNING:
            return []  # answered when it is returned
        if reservation.stage is Stage.PREPARED:
            reservation.stage = Stage.COMMITTED
            named = (bundle_resources(group_id, index, each) for index, each in reservation.bundles.items())
            reservation.offered = _sum(named).units
            self._scheduler.change_total(reservation.offered, 1)
            self._scheduler.accelerators.open_group(group_id, reservation.lease_id, reservation.offered, 1)
        return [BundlesCommitted(*token, self._node_id)]

    def give_back(self, group_id: bytes, attempt: int, reason: str, preempted: bool = False) -> list[BundleEffect]:
        """Frees a reservation after its leases have ended. Answered even if it is unknown."""
        token = BundleToken(group_id, attempt)
        reservation = self._reservations.get(token)
        if reservation is None:
            return [BundlesReturned(*token, self._node_id, reason)]
        return self._give_back(reservation, reason, preempted)

    def not_wanted(self, group_id: bytes, attempt: int, reason: str) -> list[BundleEffect]:
        """Returns a reservation like `give_back`, after the GCS has rejected the node's report. Ignores an unknown
        reservation."""
        reservation = self._reservations.get(BundleToken(group_id, attempt))
        return [] if reservation is None else self._give_back(reservation, reason)

    def drop_all(self, reason: str) -> list[BundleEffect]:
        """Drops all reservations without answers, because the node is fenced."""
        effects: list[BundleEffect] = []
        for reservation in list(self._reservations.values()):
            effects += [each for each in self._give_back(reservation, reason) if isinstance(each, EndLeases)]
        return effects

    # --- events from the node -----------------------------------------------------------------------------------------

    def granted(self, token: BundleToken, lease_id: int) -> list[BundleEffect]:
        """The scheduler has allocated the resources."""
        reservation = self._reservations.get(token)
        if reservation is None:
            self._scheduler.end_lease(lease_id)
            return []
        reservation.stage = Stage.PREPARED
        reservation.lease_id = lease_id
        return [BundlesPrepared(*token, self._node_id)]

    def infeasible(self, token: BundleToken, missing: str) -> list[BundleEffect]:
        """Refuses a reservation that can never fit on this node."""
        return self._refuse(self._reservations.get(token), missing)

    def expire(self, now_ms: float) -> list[BundleEffect]:
        """Refuses reservations that have waited too long."""
        effects: list[BundleEffect] = []
        for reservation in list(self._reservations.values()):
            if reservation.stage is not Stage.QUEUED:
                continue
            if self._scheduler.is_contended(reservation.token):
                reservation.since_ms = now_ms
            elif now_ms - reservation.since_ms >= PREPARE_WAIT_MS:
                reason = f"tasks have held its resources for {PREPARE_WAIT_MS / 1000:g} s"
                effects += self._refuse(reservation, reason)
        return effects

    def leases_ended(self) -> list[BundleEffect]:
        """Frees the returning reservations whose last lease has ended."""
        effects: list[BundleEffect] = []
        for reservation in list(self._returning.values()):
            if not self._scheduler.runs(reservation.ends):
                effects += self._free(reservation)
        return effects

    # --- internals ----------------------------------------------------------------------------------------------------

    def _give_back(self, reservation: Reservation, reason: str, preempted: bool = False) -> list[BundleEffect]:
        if reservation.stage is Stage.RETURNING and (preempted or not reservation.preempted):
            return []
        reservation.reason = reason
        reservation.preempted = preempted
        if reservation.stage is Stage.RETURNING:  # The tasks that the preemption spared must end now.
            return [_end_leases(reservation)]
        if reservation.stage is not Stage.COMMITTED:
            return self._free(reservation)
        self._scheduler.change_total(reservation.offered, -1)
        reservation.ends = self._ends(reservation)
        if not reservation.ends:
            return self._free(reservation)
        reservation.stage = Stage.RETURNING
        self._returning[reservation.token] = reservation
        return [_end_leases(reservation)]

    def _ends(self, reservation: Reservation) -> tuple[int, ...]:
        """The leases that run in these withdrawn bundles.

        A lease for any bundle of the group is not tied to one. It continues as long as the other bundles have enough
        resources, and the oldest leases have priority.
        """
        group_id = reservation.token.group_id
        others = [
            other
            for other in self._by_group[group_id].values()
            if other is not reservation and other.stage is Stage.COMMITTED
        ]
        on_offer: set[str] = set()
        certain: set[str] = set()
        for other in others:
            on_offer.update(other.offered)
            certain.update(_in_certain_bundles(other))
        gone = {name for name in reservation.offered if name not in on_offer} | _in_certain_bundles(reservation)
        ends = dict.fromkeys(self._scheduler.leases_on(gone))
        spared = set(self._scheduler.leases_on(certain - gone))
        for name in reservation.offered:
            if name not in gone:
                ends.update(dict.fromkeys(self._scheduler.leases_over(name, ends, spared)))
        return tuple(ends)

    def _free(self, reservation: Reservation) -> list[BundleEffect]:
        lease_id = self._scheduler.cancel_dedicated(reservation.token)
        if lease_id is not None:
            if reservation.offered:
                self._scheduler.accelerators.open_group(reservation.token.group_id, lease_id, reservation.offered, -1)
            self._scheduler.end_lease(lease_id)
        self._forget(reservation)
        return [BundlesReturned(*reservation.token, self._node_id, reservation.reason)]

    def _refuse(self, reservation: Reservation | None, reason: str) -> list[BundleEffect]:
        if reservation is None or reservation.stage is not Stage.QUEUED:
            return []
        self._scheduler.cancel_dedicated(reservation.token)
        self._forget(reservation)
        return [BundlesRefused(*reservation.token, self._node_id, reason)]

    def _forget(self, reservation: Reservation) -> None:
        del self._reservations[reservation.token]
        self._returning.pop(reservation.token, None)
        group = self._by_group[reservation.token.group_id]
        del group[reservation.token]
        if not group:
            del self._by_group[reservation.token.group_id]


def _end_leases(reservation: Reservation) -> EndLeases:
    what = "bundle" if reservation.preempted else "placement group"
    reason = f"the {what} in which it ran is gone: {reservation.reason}"
    return EndLeases(reservation.ends, reason, reservation.preempted)


def _in_certain_bundles(reservation: Reservation) -> set[str]:
    """The resource names that address a specific bundle of the reservation."""
    return {
        group_resource(name, reservation.token.group_id, index)
        for index, resources in reservation.bundles.items()
        for name in (*resources, BUNDLE)
    }


def _sum(bundles: Iterable[Mapping[str, float]]) -> ResourceSet:
    units: Counter[str] = Counter()
    for resources in bundles:
        units.update(ResourceSet.of(resources).units)
    return ResourceSet(units)
