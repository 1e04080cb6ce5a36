"""The leader's part in durable actors: placement, early failover, and the records of replicas."""

from __future__ import annotations

import msgspec
import pytest
from support.gcs.manager_leader import DRIVER, JOB, N1, N2, N3, A, B, Leader

from ftray.base.wire.messages import StopActor
from ftray.base.wire.values import ActorCreation
from ftray.gcs.state import commands as c
from ftray.gcs.state import replica_records as records
from ftray.gcs.state.durable_actors import DurableActors
from ftray.gcs.state.namespaces import STATE_REPLICAS
from ftray.gcs.state.state import GcsState
from ftray.operations.admin.restore_plan import plan_restore

CREATION = msgspec.msgpack.encode(ActorCreation(A, b"", "Counter", b"", (), (), 1, -1, "", b"", "", durable=True))


def register(leader, max_restarts=-1, detached=False):
    owner = None if detached else DRIVER
    leader.do(c.RegisterActor(A, JOB, owner, N1, "Counter", "", "", max_restarts, detached, {"CPU": 1.0}, CREATION))
    leader.plan()


def record(leader, incarnation, *node_ids):
    rank = records.worker_rank(incarnation, 0)
    members = tuple(records.Member(node_id, "", b"id", 1, False) for node_id in node_ids)
    leader.do(c.KvPut(STATE_REPLICAS, A + rank, records.encode(records.ReplicaSet(records.VERSION, rank, members, 2))))
    return A + rank


def test_it_waits_for_a_node_that_is_connected():
    leader = Leader(8, 1)
    current = set()
    leader.actors.is_connected = current.__contains__
    register(leader)
    assert not leader.node_of()
    current.add(N2)
    leader.actors.on_node_report(leader.state, N2, [])
    leader.plan()
    assert leader.node_of() == N2


@pytest.mark.parametrize("obstacle", [None, "limit", "owns", "no copy", "no room", "most are suspect"])
def test_it_fails_over_on_suspicion_only_if_that_costs_nothing(obstacle):
    leader = Leader(0 if obstacle == "no room" else 1, 8, 0)
    register(leader, 5 if obstacle == "limit" else -1)
    worker_id = leader.start()
    record(leader, 0, *([N2] if obstacle == "no copy" else [N2, N1]))
    if obstacle == "owns":
        leader.do(c.RegisterActor(B, JOB, worker_id, N2, "Child"))
    leader.actors.placement.silence(N2)
    suspects = [N2, N3] if obstacle == "most are suspect" else [N2]
    most = 2 * len(suspects) > 3
    effects = DurableActors(leader.state).fail_over(leader.state, suspects, most, leader.actors.placement, bool)
    assert [type(each.command) for each in effects] == ([] if obstacle else [c.ActorDied])


@pytest.mark.parametrize("is_alive", [False, True])
def test_an_incarnation_that_fails_over_before_it_is_alive_is_stopped(is_alive):
    leader = Leader(1, 8, 0)
    register(leader)
    if is_alive:
        leader.start()
    record(leader, 0, N2, N1)
    leader.actors.placement.silence(N2)
    (effect,) = DurableActors(leader.state).fail_over(leader.state, [N2], False, leader.actors.placement, bool)
    leader.actors.on_result(effect.command, leader.do(effect.command))
    stops = [(x.node_id, x.message.incarnation) for x in leader.plan() if isinstance(x.message, StopActor)]
    assert stops == ([] if is_alive else [(N2, 0)])
    assert leader.node_of() == N1


def test_records_go_when_they_are_outranked_and_when_the_last_process_has_gone():
    def deleted():
        return [each.command.key for each in DurableActors(leader.state).plan(leader.state)]

    leader = Leader(1)
    register(leader)
    leader.start()
    newer = record(leader, 1, N1)
    late = record(leader, 0, N1)
    leader.do(c.ActorOutOfScope(A))
    assert deleted() == [late]
    leader.do(c.ActorDied(A, 0, c.DeathCauseRecord()))
    assert deleted() == [late, newer]


def test_a_restore_does_not_start_it_from_its_constructor():
    leader = Leader(1)
    register(leader, detached=True)
    record(leader, 0, N1)
    plan = plan_restore(GcsState.restore(leader.state.snapshot(), None), Leader(1).state)
    assert not plan.commands and "does not have its state" in plan.skipped[0][1]
