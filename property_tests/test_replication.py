"""`Replication` against a model of the nodes' stores, under any order of faults and answers."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.domains import Domain
from ftray.store.copy_placement import Domains
from ftray.store.intake import Intake
from ftray.store.replication import PAUSE_MS, Replication, Report, Search, Take

OBJECT = b"object"
OWNER = b"owner"
NODES = [bytes([number]) for number in range(5)]
WAIT_MS = 1_000.0


class World:
    def __init__(self, count: int, stable: bytes = b"") -> None:
        self.count = count
        self.now_ms = 0.0
        self.stable = stable
        self.domains = Domains()
        self.alive = set(NODES[:3])
        self.silent = set[bytes]()
        self.full = set[bytes]()
        self.dead: set[bytes] = set()
        self.stored = {NODES[0]}
        self.takes: list[Take] = []
        self.report: Report | None = None
        self.logic = Replication(NODES[0], self.domains, dict, lambda x: x in self.alive and x not in self.silent)
        for node in sorted(self.alive):
            self.join(node)
        self.logic.declare(OWNER, OBJECT, 1, 10, count, [NODES[0]], WAIT_MS)
        self.plan()

    def join(self, node: bytes) -> None:
        self.domains.add(node, Domain(node.hex(), is_stable=node == self.stable))
        self.logic.on_node(node, False)

    def plan(self) -> None:
        for effect in self.logic.plan(self.now_ms):
            if isinstance(effect, Take):
                assert effect.node_id in self.alive
                self.takes.append(effect)
            elif isinstance(effect, Search):
                self.logic.on_searched(effect, min(self.stored - self.silent, default=None))
                self.plan()
            elif isinstance(effect, Report):
                self.report = effect
                assert set(effect.nodes) <= self.stored
                assert bool(effect.missing) == (len(effect.nodes) < self.count)

    def answer(self, node: bytes) -> None:
        for take in [x for x in self.takes if x.node_id == node and node not in self.silent]:
            self.takes.remove(take)
            if take.source in self.stored - self.silent and node not in self.full:
                self.stored.add(node)
            self.logic.on_answer(node, OBJECT, take.value, "" if node in self.stored else "refused")

    def apply(self, event: str, node: bytes) -> None:
        if event == "tick":
            self.now_ms += PAUSE_MS.longest
            self.logic.on_tick(self.now_ms)
        elif event == "join" and node not in self.dead:
            self.alive.add(node)
            self.join(node)
        elif node not in self.alive:
            return
        elif event == "answer":
            self.answer(node)
        elif event == "fill":
            self.full.add(node)
        elif event == "silence":
            self.silent.add(node)
            self.logic.on_unreachable(node, "silent")
        elif event == "heal":
            self.silent.discard(node)
            self.full.discard(node)
            self.logic.on_reachable(node)
        elif event == "die":
            self.alive.remove(node)
            self.stored.discard(node)
            self.dead.add(node)
            self.domains.remove(node)
            self.logic.on_dead(node, "dead")
        self.plan()

    def run(self, *events: str) -> None:
        for event in events:
            for node in NODES:
                self.apply(event, node)


EVENTS = st.tuples(
    st.sampled_from(["tick", "join", "answer", "fill", "silence", "heal", "die"]), st.sampled_from(NODES)
)


@given(st.integers(2, 4), st.lists(EVENTS, max_size=30))
def test_a_declaration_is_settled_and_the_copies_are_restored_and_freed(
    count: int, events: list[tuple[str, bytes]]
) -> None:
    world = World(count)
    for event in events:
        world.apply(*event)
    world.run("tick", *["answer"] * len(NODES))
    assert world.report is not None and world.report.settled, "no fault may keep the owner waiting"
    world.run("heal", "answer", "tick", "answer", "tick", "answer")
    if world.report.nodes:
        assert set(world.report.nodes) == world.stored
        assert len(world.stored) >= min(count, len(world.alive))
    if not any(event == "silence" for event, _ in events):
        assert len(world.stored) <= count
    assert not world.logic.has_timers
    assert world.stored <= set(world.logic.free(OBJECT))


@given(st.integers(1, 3), st.sampled_from(NODES), st.lists(EVENTS, max_size=30))
def test_a_stable_node_gets_a_copy_once_it_can_and_nothing_waits_for_that(count, stable, events) -> None:
    world = World(count, stable)
    for event in events:
        world.apply(*event)
    world.run("tick", *["answer"] * len(NODES))
    assert world.report is not None and world.report.settled
    world.run("heal", "answer", "tick", "answer", "tick", "answer")
    is_safe = bool(world.report.nodes) and stable in world.alive
    assert is_safe == world.report.is_safe == (stable in world.report.nodes)
    assert world.logic.exposed()[0] == (bool(world.report.nodes) and not is_safe)
    assert not world.logic.has_timers


def test_a_stable_node_may_refuse_only_a_copy_that_can_be_done_without() -> None:
    world = World(2, NODES[2])
    assert [(x.node_id, x.may_refuse) for x in world.takes] == [(NODES[2], True)]
    world.apply("fill", NODES[2])
    world.apply("answer", NODES[2])
    world.apply("die", NODES[1])
    world.run("tick")
    assert [(x.node_id, x.may_refuse) for x in world.takes][-1] == (NODES[2], False)


def test_the_intake_limits_space_and_rate() -> None:
    intake = Intake()
    assert "protected_bytes_max" in intake.refusal(10, 95, 100, 1000, 10, 0.0)
    assert "nearly full" in intake.refusal(10, 0, 100, 9, 10, 0.0)
    taken = sum(not intake.refusal(5, 0, 100, 1000, 10, now_ms) for now_ms in range(0, 10_000, 10))
    assert 20 <= taken <= 23


def test_a_new_value_ignores_the_answers_about_the_old_one() -> None:
    world = World(2)
    (old,) = world.takes
    world.logic.declare(OWNER, OBJECT, 2, 10, 2, [NODES[2]], WAIT_MS, is_new=True)
    world.logic.on_answer(old.node_id, OBJECT, old.value, "")
    (take,) = world.logic.plan(0.0)
    assert isinstance(take, Take) and take.source == NODES[2]


def test_another_machine_is_preferred_and_then_an_emptier_store() -> None:
    domains = Domains()
    logic = Replication(NODES[0], domains, lambda: {NODES[1]: 0.0, NODES[2]: 0.9, NODES[3]: 0.1}, lambda node: True)
    for node, machine in zip(NODES, "aabb"):
        domains.add(node, Domain(machine))
        logic.on_node(node, False)
    logic.declare(OWNER, OBJECT, 1, 10, 2, [NODES[0]], WAIT_MS)
    assert [each.node_id for each in logic.plan(0.0)] == [NODES[3]]
