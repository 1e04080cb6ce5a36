"""Failure detection: suspect early, dead on proof or after the timeout, and never because the leader was late."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.gcs.state import commands as c
from ftray.gcs.state.effects import Probe, Submit
from ftray.gcs.state.health import Found, NodeHealth, Suspicion
from ftray.gcs.state.namespaces import JOB_SUPERVISORS
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Code, Result

HEAD, DRIVER, A, B, C = NODES = [name.ljust(16, b".") for name in (b"head", b"driver", b"a", b"b", b"c")]


class Watch:
    """A leader with the default timeouts, five nodes, and a driver on one of them."""

    def __init__(self):
        self.state = GcsState(b"C" * 16)
        self.now_ms = 0
        self.deaths = {}
        self.probes = []
        self.elect()
        for node_id in NODES:
            self.join(node_id)
        self.apply(c.AddJob(b"job1", b"D" * 16, 7, DRIVER, "main.py", ""))
        self.run(2_000)

    def elect(self):
        self.health = NodeHealth(self.state, self.now_ms, 10_000, 1_000, 60_000)

    def join(self, node_id, at=None, host="host", incarnation=1):
        self.apply(c.RegisterNode(node_id, f"tcp:{(at or node_id).hex()}:1", {}, {}, incarnation, host, 1))

    def apply(self, command):
        assert self.state.apply(b"", 0, command).ok
        self.health.on_changes(self.state.take_changes(), self.now_ms)

    def actor_on(self, node_id, max_restarts):
        self.apply(c.RegisterActor(node_id, b"job1", b"D" * 16, DRIVER, "A", max_restarts=max_restarts, creation=b"x"))
        self.apply(c.ActorPlacing(node_id, 0, node_id))
        self.apply(c.ActorAlive(node_id, 0, node_id, "unix:/w", node_id, 9))

    def run(self, length_ms, *silent, step_ms=100):
        """Returns the nodes that are dead after that time."""
        for _ in range(length_ms // step_ms):
            self.now_ms += step_ms
            for node_id in set(self.state.store.nodes) - set(silent):
                self.health.on_heartbeat(node_id, self.now_ms)
            for effect in self.health.plan(self.now_ms):
                if isinstance(effect, Probe):
                    self.probes.append(effect)
                elif isinstance(effect, Submit):
                    self.deaths[effect.command.node_id] = effect.command.cause.reason
                    self.apply(effect.command)
        return set(self.deaths)

    def close(self, node_id, found):
        (probe,) = self.health.on_closed(node_id, self.now_ms)
        self.health.on_probe(probe, found)


@pytest.fixture
def watch():
    return Watch()


def test_silence_makes_suspect_and_a_heartbeat_ends_it(watch):
    for _ in range(3):
        assert not watch.run(900, A) and watch.health.suspects() == []
        assert not watch.run(9_000, A) and watch.health.suspects() == [A]
        assert not watch.run(100) and watch.health.suspects() == []


@pytest.mark.parametrize("found", [Found.NOTHING, Found.ANSWERED])
def test_without_proof_a_node_is_dead_only_after_the_timeout(watch, found):
    watch.close(A, found)
    assert not watch.run(9_900, A)
    assert watch.run(100, A) == {A} and "heartbeat_timeout_ms is 10000" in watch.deaths[A]


def test_a_driver_and_an_actor_that_cannot_restart_get_the_longer_timeout(watch):
    watch.actor_on(A, max_restarts=0)
    watch.actor_on(B, max_restarts=1)
    assert watch.run(10_000, B) == {B}
    assert watch.run(59_900, A, DRIVER) == {B}
    assert watch.run(100, A, DRIVER) == {A, B, DRIVER} and "heartbeat_timeout_protected_ms" in watch.deaths[A]


def test_the_driver_of_a_job_that_can_restart_gets_the_usual_timeout(watch):
    watch.actor_on(DRIVER, max_restarts=1)
    watch.apply(c.JobKvPut(b"job1", JOB_SUPERVISORS, b"job1", DRIVER))
    assert watch.run(10_000, DRIVER) == {DRIVER}


def test_a_refusal_after_a_closed_connection_is_proof_also_for_a_protected_node(watch):
    watch.close(DRIVER, Found.REFUSED)
    assert watch.run(100, DRIVER) == {DRIVER} and "process is gone" in watch.deaths[DRIVER]


def test_another_release_at_the_address_is_proof_only_for_a_node_without_a_connection(watch):
    watch.health.on_probe(next(probe for probe in watch.probes if probe.node_id == A), Found.OTHER_RELEASE)
    watch.close(DRIVER, Found.OTHER_RELEASE)
    assert watch.run(100, DRIVER) == {DRIVER} and "another release" in watch.deaths[DRIVER]


def test_a_refusal_is_no_proof_after_a_heartbeat_during_the_probe(watch):
    (probe,) = watch.health.on_closed(A, watch.now_ms)
    watch.run(100)
    watch.health.on_probe(probe, Found.REFUSED)
    assert not watch.run(5_000, A)


def test_refusals_by_a_firewall_are_no_proof(watch):
    watch.health.on_probe(next(probe for probe in watch.probes if probe.node_id == A), Found.REFUSED)
    watch.run(100)
    watch.close(A, Found.REFUSED)
    assert not watch.run(9_000, A)


@pytest.mark.parametrize("host", ["host", "renamed"])
def test_a_successor_at_the_address_is_proof(watch, host):
    watch.close(DRIVER, Found.ANSWERED)
    watch.run(500, DRIVER)
    watch.join(b"s" * 16, at=DRIVER, host=host)
    assert watch.run(100, DRIVER) == {DRIVER}


def test_another_host_that_shared_the_address_all_along_is_no_successor(watch):
    watch.join(b"s" * 16, at=A, host="elsewhere")
    watch.run(100)
    watch.close(A, Found.ANSWERED)
    assert not watch.run(5_000, A)


def test_a_new_leader_restarts_the_timeouts_and_probes_absent_nodes_soon(watch):
    watch.run(9_000, A)
    watch.elect()
    assert watch.health.next_wake_ms() == watch.now_ms + 200
    watch.run(200, A)
    assert (watch.probes[-1].node_id, watch.probes[-1].began_ms) == (A, watch.now_ms)
    assert not watch.run(9_700, A) and watch.run(100, A) == {A}


def test_a_stalled_leader_restarts_the_timeouts(watch):
    watch.run(9_000, A)
    assert not watch.run(3_600_000, *NODES, step_ms=3_600_000) and watch.health.suspects() == [A]
    assert not watch.run(9_900, A) and watch.run(100, A) == {A}


def test_a_leader_that_always_stalls_still_finds_a_dead_node(watch):
    assert watch.run(90_000, A, step_ms=1_500) == {A}


def test_a_leader_that_loses_most_nodes_suspects_itself(watch):
    assert not watch.run(45_000, DRIVER, A, B, C)
    assert not watch.run(9_000, A, B), "the others get their full time to reconnect"
    assert watch.run(2_000, A) == {A}


def test_a_leader_suspects_itself_also_if_nodes_become_suspect_only_at_their_timeout(watch):
    watch.health = NodeHealth(watch.state, watch.now_ms, 5_000, 5_000, 60_000)
    watch.run(300, A)
    assert not watch.run(45_000, DRIVER, A, B, C)


def test_most_nodes_can_still_die_together(watch):
    watch.run(500, A)
    assert watch.run(60_000, A, B, C) == {A, B, C}


def test_a_refused_declaration_is_retried(watch):
    watch.close(A, Found.REFUSED)
    (first,) = watch.health.plan(watch.now_ms)
    assert watch.health.plan(watch.now_ms) == []
    watch.health.on_result(first.command, Result(Code.UNAVAILABLE, "", 0))
    assert watch.health.plan(watch.now_ms) == [first]


def test_a_dead_node_is_fenced_and_its_probe_does_not_hit_the_next_incarnation(watch):
    (probe,) = watch.health.on_closed(A, watch.now_ms)
    watch.apply(c.MarkNodeDead(A, 1, c.DeathCauseRecord()))
    assert not watch.health.on_heartbeat(A, watch.now_ms) and watch.health.on_closed(A, watch.now_ms) == []
    watch.join(A, incarnation=2)
    watch.close(A, Found.NOTHING)
    watch.health.on_probe(probe, Found.REFUSED)
    assert not watch.run(1_000, A)


@given(st.lists(st.tuples(st.integers(1, 5_000), st.booleans())))
def test_suspicion_needs_both_real_silence_and_several_checks(steps):
    suspicion = Suspicion(1_000, 0)
    suspicion.on_heartbeat(A, 0)
    now_ms = 0
    gaps = []
    for gap_ms, heard in steps:
        now_ms += gap_ms
        gaps = [] if heard else [*gaps, gap_ms]
        if heard:
            suspicion.on_heartbeat(A, now_ms)
        suspicion.check(now_ms)
        if A in suspicion.suspects:
            assert sum(gaps) >= 1_000 and len(gaps) >= 4
        else:
            assert sum(gap for gap in gaps if gap <= suspicion.period_ms) < 1_000
