"""The leader's managers: placement, starts and stops, change of leader, and jobs."""

from __future__ import annotations

from math import inf

from support.gcs.manager_leader import DRIVER, JOB, N1, N2, N3, A, B, Leader, ident

from ftray.base.wire.messages import JobEnded, StartActor, StopActor
from ftray.gcs.state import commands as c
from ftray.gcs.state.effects import ReportInfeasible, Submit, ToNode
from ftray.gcs.state.managers import QUICK_FAILURES_FREE
from ftray.gcs.state.placement import UNITS, Placement, to_units
from ftray.gcs.state.tables import ActorState, Code, Result

CAUSE = c.DeathCauseRecord(reason="killed by signal 9")


# --- placement --------------------------------------------------------------------------------------------------------


def test_an_actor_is_placed_then_started_once() -> None:
    leader = Leader(2, 4)
    leader.register()
    (start,) = leader.plan()
    assert start == ToNode(N2, StartActor(A, 0, JOB, {"CPU": 1.0}, "Counter", DRIVER, has_alternative=True), b"x")
    assert leader.plan() == []
    leader.start()
    assert leader.plan() == []
    assert leader.actors.pending_reason(A) == ""


def test_placing_is_committed_before_anything_is_started() -> None:
    leader = Leader(2)
    leader.register()
    (first,) = leader.actors.plan(leader.state, 0)
    assert first == Submit(c.ActorPlacing(A, 0, N1))
    assert leader.actors.plan(leader.state, 0) == []
    leader.do(c.ActorPlacing(A, 0, N1))
    (start,) = leader.actors.plan(leader.state, 0)
    assert isinstance(start.message, StartActor)


def test_a_refused_placement_is_thought_over() -> None:
    leader = Leader(4, 2)
    leader.register(cpu=2)
    (submit,) = leader.actors.plan(leader.state, 0)
    assert isinstance(submit, Submit) and submit.command == c.ActorPlacing(A, 0, N1)
    leader.state.apply(b"", 0, c.MarkNodeDead(N1, 1, CAUSE))  # The manager has not seen it yet.
    leader.do(c.AddJob(b"job2", DRIVER, 7, N2, "main.py", "ns"))
    assert leader.state.actor(A).state is ActorState.DEAD  # type: ignore[union-attr]  # its owner was on N1
    leader.do(c.RegisterActor(B, b"job2", ident("o"), N2, "X", resources={"CPU": 2.0}))
    leader.actors.on_result(submit.command, Result(Code.NOT_FOUND, "", 0))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and (start.node_id, start.message.actor_id) == (N2, B)


def test_actors_are_spread_by_their_resource_use() -> None:
    leader = Leader(4, 4)
    ids = [ident(f"x{i}") for i in range(8)]
    for actor_id in ids:
        leader.register(actor_id)
    leader.plan()
    assert [leader.node_of(each) for each in ids] == [N1, N2] * 4
    leader.register(A)
    assert leader.plan() == []
    assert leader.actors.pending_reason(A) == "waits until other actors or placement groups release resources"
    assert leader.actors.next_wake_ms() == inf
    leader.do(c.KillActor(ids[3], True, ""))
    (stop,) = leader.plan()
    assert isinstance(stop.message, StopActor) and stop.message.actor_id == ids[3]
    assert leader.node_of(A) == b""  # The process holds its resources until it is gone.
    leader.do(c.ActorDied(ids[3], 0, CAUSE))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and (start.node_id, start.message.actor_id) == (N2, A)


def test_actors_that_hold_nothing_are_spread_by_number() -> None:
    leader = Leader(4, 4)
    for i in range(4):
        leader.do(c.RegisterActor(ident(f"x{i}"), JOB, DRIVER, N1, "X"))
    leader.plan()
    assert [leader.node_of(ident(f"x{i}")) for i in range(4)] == [N1, N2, N1, N2]


def test_reports_of_load_rank_nodes_but_rule_none_out() -> None:
    leader = Leader(4, 4)
    leader.actors.on_load(N1, {"CPU": 0.0})
    leader.register(A)
    leader.plan()
    assert leader.node_of(A) == N2
    leader.actors.on_load(N2, {"CPU": 0.0})
    leader.register(B)
    leader.plan()
    assert leader.node_of(B) in (N1, N2)


def test_an_actor_that_fits_nowhere_is_reported_after_a_while_and_placed_when_a_node_joins() -> None:
    leader = Leader(2, 4)
    leader.register(cpu=8)
    assert leader.plan() == []
    wake_ms = leader.actors.next_wake_ms()
    assert wake_ms == leader.now_ms + 2_000
    leader.now_ms = wake_ms
    (report,) = leader.plan()
    assert isinstance(report, ReportInfeasible)
    assert report.missing.startswith("8 CPU is needed on one node; the most that any of 2 live nodes has is 4 CPU")
    assert leader.actors.pending_reason(A) in report.missing and "infeasible_timeout_ms" in report.missing
    assert leader.plan() == [] and leader.actors.next_wake_ms() == inf
    leader.do(c.RegisterNode(N3, "unix:/3", {"CPU": 8.0}, {}, 1, "host", 1))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and start.node_id == N3


def test_sums_of_fractions_do_not_drift() -> None:
    placement = Placement()
    placement.set_node(N1, {"CPU": 0.3})
    for _ in range(1_000):
        for i in range(3):
            asked = to_units({"CPU": 0.1})
            assert placement.choose(asked, b"") == N1
            placement.hold(b"%d" % i, N1, asked)
        assert placement.choose(to_units({"CPU": 0.1}), b"") is None
        for i in range(3):
            assert placement.release(b"%d" % i)
        assert placement.used(N1) == {}
    assert "no live node" in Placement().missing(to_units({"CPU": 1}))


# --- failures ---------------------------------------------------------------------------------------------------------


def test_a_crashed_actor_is_restarted_at_once() -> None:
    leader = Leader(2, 2)
    leader.register(restarts=1)
    leader.plan()
    worker = leader.start()
    leader.plan()
    leader.now_ms += 5_000
    leader.do(c.WorkerDied(worker, leader.node_of(), CAUSE))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and start.message.incarnation == 1


def test_a_dead_nodes_actors_go_elsewhere() -> None:
    leader = Leader(2, 4)
    leader.register(restarts=1)
    leader.plan()
    leader.start()
    leader.do(c.MarkNodeDead(N2, 1, CAUSE))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and (start.node_id, start.message.incarnation) == (N1, 1)


def test_a_node_that_is_drained_gets_no_actors_and_its_own_go_elsewhere() -> None:
    leader = Leader(4, 9)
    leader.do(c.DrainNode(N2, 1, "maintenance"))
    leader.register(A, restarts=1)
    leader.plan()
    assert leader.node_of() == N1  # though the other one has more room
    leader.register(B, cpu=8)
    leader.plan()
    assert leader.node_of(B) == b""
    assert "waits until" in leader.actors.pending_reason(B)  # as long as there is a node that could, none is missing
    leader = Leader(4, 9)
    leader.register(restarts=1)
    leader.plan()
    leader.start()
    leader.do(c.DrainNode(N2, 1, "maintenance"))
    assert leader.plan() == []  # the node knows when it can go
    leader.do(c.ActorMoved(A, 0, CAUSE))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and (start.node_id, start.message.incarnation) == (N1, 1)


def test_a_killed_actor_is_stopped_first_and_then_restarted() -> None:
    leader = Leader(2)
    leader.register(restarts=1)
    leader.plan()
    leader.start()
    leader.do(c.KillActor(A, False, "enough"))
    (stop,) = leader.plan()
    assert stop == ToNode(N1, StopActor(A, 0, False, "enough", restarts=True, killed=True))
    assert "its previous process" in leader.actors.pending_reason(A)
    leader.do(c.ActorDied(A, 0, CAUSE))
    (start,) = leader.plan()
    assert isinstance(start.message, StartActor) and start.message.incarnation == 1


def test_grace_may_be_taken_back() -> None:
    leader = Leader(2)
    leader.register()
    leader.plan()
    worker = leader.start()
    leader.do(c.ActorOutOfScope(A))
    (stop,) = leader.plan()
    assert isinstance(stop.message, StopActor) and stop.message.graceful
    leader.do(c.KillActor(A, True, "now"))
    (stop,) = leader.plan()
    assert isinstance(stop.message, StopActor) and not stop.message.graceful
    leader.do(c.WorkerDied(worker, N1, CAUSE))
    assert leader.plan() == []


def test_a_crash_loop_is_slowed_down() -> None:
    leader = Leader(2)
    leader.register(restarts=-1)
    delays = []
    for incarnation in range(QUICK_FAILURES_FREE + 7):
        before_ms = leader.now_ms
        while not (effects := leader.plan()):
            wake_ms = leader.actors.next_wake_ms()
            assert leader.now_ms < wake_ms < inf
            assert "delayed" in leader.actors.pending_reason(A)
            leader.now_ms = wake_ms
        (start,) = effects
        assert isinstance(start.message, StartActor) and start.message.incarnation == incarnation
        delays.append(leader.now_ms - before_ms)
        leader.do(c.ActorDied(A, incarnation, CAUSE))
    assert delays == [0] * (QUICK_FAILURES_FREE + 1) + [50, 100, 200, 400, 800, 1000]
    leader.plan()
    leader.now_ms += 10_000
    leader.plan()
    leader.start()
    leader.plan()
    leader.now_ms += 1_000  # A life of some length ends the series.
    leader.do(c.ActorDied(A, QUICK_FAILURES_FREE + 7, CAUSE))
    assert len(leader.plan()) == 1


def test_a_new_leader_carries_on() -> None:
    leader = Leader(4, 4)
    waiting, placing, alive, killed = (ident(name) for name in ("waits", "placing", "alive", "killed"))
    for actor_id in (placing, alive, killed):
        leader.register(actor_id)
    leader.plan()
    leader.start(alive)
    leader.start(killed)
    leader.do(c.KillActor(killed, True, ""))
    leader.register(waiting)
    leader.new_leader()
    effects = leader.plan()
    assert {(type(each.message), each.message.actor_id) for each in effects if isinstance(each, ToNode)} == {
        (StartActor, waiting),
        (StartActor, placing),
        (StopActor, killed),
    }
    assert len(effects) == 3
    assert leader.plan() == []
    # The holds are known from the tables.
    big = ident("big")
    leader.register(big, cpu=4)
    assert leader.plan() == []


def test_a_reconnected_raylet_is_compared_with_the_tables() -> None:
    leader = Leader(8)
    placing, alive, lost, killed = (ident(name) for name in ("placing", "alive", "lost", "killed"))
    for actor_id in (placing, alive, lost, killed):
        leader.register(actor_id, restarts=1)
    leader.plan()
    for actor_id in (alive, lost, killed):
        leader.start(actor_id)
    leader.do(c.KillActor(killed, True, ""))
    leader.plan()
    leader.actors.on_node_report(leader.state, N1, [(alive, 0), (killed, 0), (placing, 0), (ident("who"), 3)])
    effects = leader.plan()
    assert {(type(each.message).__name__, each.message.actor_id, each.message.incarnation) for each in effects} == {
        ("StartActor", placing, 0),
        ("StopActor", killed, 0),
        ("StopActor", ident("who"), 3),
        ("StartActor", lost, 1),
    }
    assert leader.plan() == []


def test_actors_that_are_gone_leave_nothing_behind() -> None:
    leader = Leader(2)
    leader.register()
    leader.plan()
    leader.do(c.WorkerDied(leader.start(), N1, CAUSE))
    leader.plan()
    assert leader.actors._tracked == {} and not leader.actors._waiting and leader.actors._dirty == {}
    assert leader.actors.placement.used(N1) == {}


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_a_finished_job_is_ended_on_each_live_node_once() -> None:
    leader = Leader(1, 1, 1)
    leader.do(c.MarkNodeDead(N3, 1, CAUSE))
    leader.do(c.FinishJob(JOB, CAUSE))
    assert leader.jobs.plan() == [ToNode(N1, JobEnded(JOB)), ToNode(N2, JobEnded(JOB))]
    leader.do(c.FinishJob(JOB))
    assert leader.jobs.plan() == []
    leader.new_leader()
    assert leader.jobs.plan() == []


# --- suspect, avoided and lost nodes ----------------------------------------------------------------------------------


def test_a_silent_node_gets_no_new_actors_and_keeps_its_own() -> None:
    leader = Leader(1, 1)
    placement = leader.actors.placement
    placement.hold(b"kept", N1, {"CPU": UNITS})
    placement.silence(N1)
    assert placement.choose({"CPU": UNITS}, N1) == N2
    placement.silence(N2)
    assert placement.choose({"CPU": UNITS}, N1) is None
    assert placement.missing({"CPU": UNITS}) == "" and placement.silent() == 2
    leader.register()
    assert leader.plan() == [] and "2 silent nodes" in leader.actors.pending_reason(A)
    assert placement.used(N1) == {"CPU": 1.0}
    seen = placement.changes
    placement.report(N2, {"CPU": 1.0})
    assert placement.changes > seen
    assert placement.choose({"CPU": UNITS}, N1) == N2


def test_an_avoided_node_gets_actors_last() -> None:
    placement = Leader(1, 1).actors.placement
    placement.report(N1, {"CPU": 1.0}, avoided=True)
    placement.hold(b"other", N2, {"CPU": UNITS})
    assert placement.choose({}, N1) == N2
    assert placement.choose({"CPU": UNITS}, N1) == N1


def test_an_actor_waits_for_the_replacement_of_its_node_across_leaders() -> None:
    leader = Leader(1, 4)
    leader.register(cpu=4, restarts=-1)
    leader.plan()
    leader.start()
    leader.do(c.MarkNodeDead(N2, 1, CAUSE))
    for _ in range(2):
        assert leader.plan() == []
        leader.now_ms += 3_600_000
        assert leader.plan() == []
        assert "waits for a node with 4 CPU to join" in leader.actors.pending_reason(A)
        leader.new_leader()
    leader.do(c.RegisterNode(N3, "unix:/3", {"CPU": 4.0}, {}, 1, "host", 1))
    assert [effect.node_id for effect in leader.plan()] == [N3]


def test_an_actor_whose_process_crashed_restarts_on_another_node() -> None:
    leader = Leader(4, 4)
    leader.register(restarts=1)
    (first,) = leader.plan()
    leader.do(c.WorkerDied(leader.start(), first.node_id, c.DeathCauseRecord(first.node_id.hex())))
    (second,) = leader.plan()
    assert second.node_id != first.node_id


def test_a_draining_node_that_joins_as_its_next_incarnation_takes_work_again() -> None:
    leader = Leader(0, 1)
    assert leader.do(c.DrainNode(N2, 1, "maintenance")).ok
    leader.register()
    assert leader.plan() == []
    leader.do(c.RegisterNode(N2, "unix:/2", {"CPU": 1.0}, {}, 2, "host", 1))
    assert [effect.node_id for effect in leader.plan()] == [N2]
