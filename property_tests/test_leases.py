"""The lease scheduler under any sequence of events: resources are conserved, demand is respected, no client starves."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from support.plugins.hypothesis_profiles import sequences

from ftray.base.config import Config
from ftray.raylet.scheduling.leases import DedicatedGrant, Grant, LeaseScheduler
from ftray.raylet.scheduling.resources import ResourceSet

TOTAL = {"CPU": 4.0, "GPU": 2.0, "disk": 1.0}
REQUESTS: list[dict[str, float]] = [
    {},
    {"CPU": 1},
    {"CPU": 0.5},
    {"CPU": 4},
    {"CPU": 1, "GPU": 1},
    {"GPU": 0.3},
    {"CPU": 0.1, "disk": 1},
    {"CPU": 9},
    {"TPU": 1},
    {"CPU": 1},
    {"CPU": 0.5},
]
SIZES = {9: 100, 10: 250}
"""The measured sizes of these requests."""
JOBS = {b"a": b"nested", b"b": b"nested", b"c": b"plain"}

clients = st.sampled_from([b"a", b"b", b"c"])
numbers = st.integers(0, 100)
events = st.one_of(
    st.tuples(st.just("demand"), clients, st.integers(0, len(REQUESTS) - 1), st.integers(0, 6)),
    st.tuples(st.just("rank"), numbers, st.sampled_from([-1.0, 0.0, 0.0, 2.0, 2.5])),
    st.tuples(st.just("budget"), st.sampled_from([-50, 150, 350, 1_000])),
    st.tuples(st.just("dispatch"), st.integers(0, 5)),
    st.tuples(st.sampled_from(["end", "block", "unblock"]), numbers),
    st.tuples(st.just("drop"), clients),
    st.tuples(st.just("dedicate"), numbers, st.integers(0, len(REQUESTS) - 1)),
    st.tuples(st.just("cancel"), numbers),
    st.tuples(st.just("reclaims"), st.integers(0, 300)),
    st.tuples(st.just("total"), st.sampled_from([TOTAL, {"CPU": 1.0}, {"CPU": 9.0, "TPU": 1.0}])),
)


class Model:
    """A naive model of the scheduler's state."""

    def __init__(self) -> None:
        self.scheduler = LeaseScheduler(TOTAL)
        self.total = TOTAL
        self.now_ms = 0
        self.wants: dict[tuple[bytes, int], int] = {}
        self.leases: dict[int, tuple[Any, int]] = {}
        self.blocked: set[int] = set()
        self.tokens: dict[int, int] = {}
        self.recalled: set[int] = set()
        self.dropped: set[int] = set()
        self.priorities: dict[tuple[bytes, int], float] = {}
        self.budget = float("inf")

    def unmet(self) -> list[tuple[bytes, int]]:
        return [key for key, want in self.wants.items() if self.held(key) < want]

    def priority(self, owner: Any) -> float:
        return self.priorities.get(owner, 0.0)

    def hungry(self) -> dict[int, int]:
        leases = self.leases.items()
        return {x: SIZES[request] for x, (owner, request) in leases if request in SIZES and not isinstance(owner, int)}

    def may_start(self, key: tuple[bytes, int]) -> bool:
        """Whether nothing at all could hold the class back."""
        if key[1] in SIZES and self.hungry():
            return False
        return self.fits(key[1])

    def check(self) -> None:
        held = Counter[str]()
        for lease_id, (_, request) in self.leases.items():
            for name, amount in REQUESTS[request].items():
                if name != "CPU" or lease_id not in self.blocked:
                    held[name] += round(amount * 10_000)
        for name in self.total.keys() | held.keys():
            available = round(self.scheduler.available.get(name, 0) * 10_000)
            assert available == round(self.total.get(name, 0) * 10_000) - held[name], name
        assert {row.lease_id for row in self.scheduler.leases()} == set(self.leases)

    def held(self, key: tuple[bytes, int]) -> int:
        return sum(owner == key and lease not in self.dropped for lease, (owner, _) in self.leases.items())

    def fits(self, request: int) -> bool:
        available = self.scheduler.available
        gpus = round(REQUESTS[request].get("GPU", 0) * 10_000)
        return all(available.get(name, 0) >= amount for name, amount in REQUESTS[request].items()) and (
            not gpus or any(room >= gpus for room in self.devices().values())
        )

    def devices(self) -> dict[int, int]:
        """The free units of each GPU."""
        free = dict.fromkeys(range(round(self.total.get("GPU", 0))), 10_000)
        for row in self.scheduler.leases():
            assert len(row.gpus) == ("GPU" in row.resources)
            for number in row.gpus:
                free[number] = free.get(number, 0) - round(row.resources["GPU"] * 10_000)
        return free

    def grant(self, max_grants: int) -> None:
        before = self.scheduler.available
        top = max([0.0, *map(self.priority, self.unmet())])
        top_fits = any(self.priority(key) == top and self.may_start(key) for key in self.unmet())
        reservations = self.scheduler._policy.reservations.by_shape
        top_fits = top_fits and not reservations
        found = self.scheduler.dispatch(self.now_ms, max_grants)
        assert len(found) <= max_grants
        if found and top_fits and not reservations:
            first = (found[0].client, found[0].class_id) if isinstance(found[0], Grant) else None
            assert self.priority(first) == top, "a higher priority fits"
        for grant in found:
            assert grant.lease_id not in self.leases
            if isinstance(grant, Grant):
                key = (grant.client, grant.class_id)
                hungry = self.hungry()
                if grant.heap_bytes and not self.blocked.issuperset(hungry) and self.now_ms < Config().stall_after_ms:
                    assert sum(hungry.values()) + grant.heap_bytes <= self.budget, "admitted without memory"
                self.leases[grant.lease_id] = (key, grant.class_id)
                assert self.held(key) <= self.wants[key], "granted more than wanted"
                assert grant.resources == {name: amount for name, amount in REQUESTS[grant.class_id].items() if amount}
            else:
                assert isinstance(grant, DedicatedGrant)
                assert isinstance(grant.token, int)
                self.leases[grant.lease_id] = (grant.token, self.tokens[grant.token])
            for name in grant.resources:
                assert before[name] > 0
                assert self.scheduler.available[name] >= 0, "granted more than was free"
            assert all(self.devices()[number] >= 0 for number in grant.gpus), "a device is given out twice"
        if len(found) < max_grants:
            for row in self.scheduler.demands():
                assert row.missing or row.want <= row.held or row.class_id in SIZES, "idle without a reason"
        if len(found) < max_grants and not reservations:
            granted = {owner for owner, _ in self.leases.values()}
            actors = [request for token, request in self.tokens.items() if token not in granted]
            assert not any(map(self.may_start, self.unmet())), "idle though wanted"
            assert not any(map(self.fits, actors))

    def end(self, lease_id: int) -> None:
        owner, _ = self.leases.pop(lease_id)
        self.blocked.discard(lease_id)
        self.scheduler.end_lease(lease_id)
        if isinstance(owner, int):
            del self.tokens[owner]

    def some(self, number: int) -> int:
        return sorted(self.leases)[number % len(self.leases)]

    def apply(self, event: tuple[Any, ...]) -> None:
        match event:
            case ("demand", client, request, want):
                job = JOBS[client]
                self.scheduler.set_demand(client, request, want, REQUESTS[request], job, None, SIZES.get(request, 0))
                self.wants[client, request] = want
            case ("rank", number, priority) if self.wants:
                key = sorted(self.wants)[number % len(self.wants)]
                self.scheduler.set_demand(*key, self.wants[key], priority=priority)
                self.priorities[key] = priority
            case ("budget", size_bytes):
                self.budget = self.scheduler.heap.budget_bytes = size_bytes
            case ("dispatch", max_grants):
                self.grant(max_grants)
            case ("end", number) if self.leases:
                self.end(self.some(number))
            case ("block", number) if self.leases:
                self.blocked.add(self.some(number))
                self.scheduler.block(self.some(number))
            case ("unblock", number) if self.leases:
                self.blocked.discard(self.some(number))
                self.scheduler.unblock(self.some(number))
            case ("drop", client):
                mine = {
                    lease
                    for lease, (owner, _) in self.leases.items()
                    if not isinstance(owner, int) and owner[0] == client and lease not in self.dropped
                }
                assert set(self.scheduler.drop_client(client)) == mine
                self.dropped |= mine
                self.wants = {key: want for key, want in self.wants.items() if key[0] != client}
                self.priorities = {key: value for key, value in self.priorities.items() if key[0] != client}
            case ("dedicate", token, request):
                self.scheduler.allocate_dedicated(token, REQUESTS[request])
                self.tokens.setdefault(token, request)
            case ("cancel", token):
                lease = self.scheduler.cancel_dedicated(token)
                if lease is None:
                    self.tokens.pop(token, None)
                else:
                    assert self.leases[lease][0] == token
            case ("reclaims", elapsed_ms):
                self.now_ms += elapsed_ms
                found = self.scheduler.reclaims(self.now_ms)
                asked = [reclaim.client for reclaim in found if reclaim.lease_id is None]
                assert len(asked) == len(set(asked))
                for reclaim in found:
                    assert self.held((reclaim.client, reclaim.class_id)) > 0
                    if reclaim.lease_id is not None:
                        assert self.leases[reclaim.lease_id][0] == (reclaim.client, reclaim.class_id)
                        assert reclaim.lease_id not in self.recalled
                        waiting = [*map(self.priority, self.unmet()), *(0.0 for _ in self.tokens)]
                        assert self.priority((reclaim.client, reclaim.class_id)) <= max(waiting)
                        self.recalled.add(reclaim.lease_id)
            case ("total", total):
                total = {**total, "GPU": TOTAL["GPU"]}  # A node's devices never change.
                self.scheduler.change_total(ResourceSet.of(total).units, 1)
                self.scheduler.change_total(ResourceSet.of(self.total).units, -1)
                self.total = total


@sequences(scale=4)
@given(st.lists(events, min_size=20, max_size=80))
def test_resources_are_conserved_and_demand_is_respected(sequence: list[tuple[Any, ...]]) -> None:
    model = Model()
    for event in sequence:
        model.apply(event)
        model.check()
    for client in (b"a", b"b", b"c"):
        model.apply(("drop", client))
    for lease_id in list(model.leases):
        model.end(lease_id)
    for token in list(model.tokens):
        assert model.scheduler.cancel_dedicated(token) is None
    assert model.scheduler.available == model.scheduler.total
    assert not model.scheduler.waiting
    assert not model.scheduler.needs_memory_readings
    assert not model.scheduler._policy.reservations.by_shape
    assert not model.scheduler.blocked_limit.leases and not model.scheduler.runs_tasks
    assert not model.scheduler.demands()
    assert not model.scheduler.leases()
    assert not model.scheduler.infeasible()
    assert model.scheduler.reclaims(1e9) == []


@given(
    st.lists(st.tuples(clients, st.integers(0, 6)), min_size=3, max_size=12, unique=True),
    st.integers(1, 40),
    st.randoms(use_true_random=False),
)
def test_no_client_starves_while_owners_return_recalled_leases(
    demands: list[tuple[bytes, int]], hold_rounds: int, random: Any
) -> None:
    """Everybody is served within 15 s."""
    assert rounds_until_all_are_served(demands, hold_rounds, random) < 1_500


def test_parts_of_devices_do_not_keep_a_whole_one_from_others() -> None:
    """The leases recalled for it came back on several devices, again and again, for half a minute."""
    demands = [(b"a", 0), (b"b", 3), (b"a", 3), (b"a", 2), (b"b", 6), (b"c", 0), (b"c", 2), (b"c", 5), (b"b", 4)]
    assert max(rounds_until_all_are_served(demands, 37, Random(seed)) for seed in range(380, 400)) < 500


def rounds_until_all_are_served(demands: list[tuple[bytes, int]], hold_rounds: int, random: Any) -> int:
    """Leases end by themselves after up to `hold_rounds` rounds of 10 ms if recalled; others last for ever."""
    scheduler = LeaseScheduler(TOTAL)
    served: set[tuple[bytes, int]] = set()
    ending: list[tuple[int, int]] = []
    for round_number in range(4_000):
        now_ms = round_number * 10
        if round_number < 20:
            client, request = demands[round_number % len(demands)]
            scheduler.set_demand(client, request, 50, REQUESTS[request], JOBS[client])
        for reclaim in scheduler.reclaims(now_ms):
            if reclaim.lease_id is not None:
                ending.append((round_number + random.randint(1, hold_rounds), reclaim.lease_id))
        for due, lease_id in ending:
            if due <= round_number:
                scheduler.end_lease(lease_id)
        ending = [item for item in ending if item[0] > round_number]
        for grant in scheduler.dispatch(now_ms, 100):
            assert isinstance(grant, Grant)
            served.add((grant.client, grant.class_id))
        if len(served) == len(demands):
            return round_number
    raise AssertionError(f"never served: {set(demands) - served}")
