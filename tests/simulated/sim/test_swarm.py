"""The variations of swarm seeds: each is drawn, does what it says, and lets the checks find what it is there for."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from chaos.programs import Program, Shape, library, render
from chaos.programs.steps import (
    Actor,
    Arg,
    Backlog,
    Billing,
    Call,
    Drop,
    Pause,
    Payroll,
    PoolInterface,
    Read,
    Relay,
    Shuffle,
    Survey,
    Timing,
    Where,
)
from ftray.base.config import config_from
from ftray.base.user_input.files import Document
from ftray.base.wire.durable_calls import with_key
from ftray.chaos.faults import Fault, FaultKind
from ftray.features.current_core import get_core
from ftray.raylet.memory.node import monitor as memory_monitor
from ftray.util.queue_channel import _ActorEnd
from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster.aims import Aims
from property_tests.searches.cluster.fault_drawing import GROUPS
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Choices, Scenario, draw_scenario
from property_tests.searches.cluster.settings import EXTREMES

pytestmark = pytest.mark.heavy

TASK = (Call(1, sleep_ms=30), Pause(2), Read(3, ("r1",)))


def scenario(steps, *faults, **layout):
    program = Program(Shape(nodes=1, scarce=""), tuple(steps))
    return Scenario(seed=0, layout=Layout(**layout), faults=faults, program=program)


def passed(scenario):
    report = run_scenario(scenario)
    assert report.ok, report.message
    return report


def times_ms(report, text):
    return [float(line.split()[0]) for line in report.log if text in line]


# --- drawing ----------------------------------------------------------------------------------------------------------


def test_swarm_seeds_use_each_variation_and_survive_a_file():
    drawn = [draw_scenario(seed, Choices(calls=8, swarm=True)) for seed in range(150)]
    faults = [fault for each in drawn for fault in each.faults]
    assert {name for each in drawn for name in each.layout.settings} >= EXTREMES.keys()
    assert {fault.after for fault in faults} >= {"send", "receive"} and any(fault.permanent for fault in faults)
    sources = "".join(render(each.program) for each in drawn[:80])
    assert 'concurrency_group="one"' in sources and ".forget.remote(" in sources
    assert "retry_delay_s=" in sources and "cached=True" in sources
    for each in drawn[:40]:
        assert scenario_files.scenario_of(Document(scenario_files.encode(each))) == each


def test_all_kinds_of_the_chosen_groups_are_drawn_and_no_others():
    for group in (*GROUPS, None):
        choices = Choices(calls=4, swarm=True, transfers=False, groups=(group,) if group else ())
        kinds = {fault.kind for seed in range(60) for fault in draw_scenario(seed, choices).faults}
        assert kinds == GROUPS.get(group, {}).keys()


def test_all_extremes_are_valid_settings():
    for name, values in EXTREMES.items():
        for value in values:
            config_from({}, {name: value})


# --- messages ---------------------------------------------------------------------------------------------------------


def test_a_fault_takes_the_nth_type_that_is_new_since_it_was_armed():
    aims = Aims()
    aims.on_message("send", "Old")
    aims.arm(7, Fault("kill_node", "send", step=1, count=2))
    for message in ("send Old", "send First", "receive Other", "send First", "send Second", "receive Second"):
        assert not aims.on_message(*message.split())
    assert aims.on_message("send", "Second") == {7: Fault("kill_node", "send", message="Second", count=2)}
    assert not aims.on_message("send", "Second")


@pytest.mark.parametrize(
    ("event", "message", "delay_ms", "runs"),
    [("receive", "PushTask", 0.0, 1), ("receive", "PushTask", 20.0, 2), ("send", "TaskDone", 0.0, 2),
     ("send", "TaskDone", 0.01, 1)],
)  # fmt: skip
def test_a_fault_fires_before_its_message_unless_it_has_a_delay(event, message, delay_ms, runs):
    report = passed(scenario(TASK, Fault("kill_worker", event, delay_ms=delay_ms, message=message), preemption=0.0))
    assert len(times_ms(report, "FAULT kill_worker")) == 1 and len(times_ms(report, "starts step 1")) == runs


def test_the_name_that_a_fault_is_given_repeats_the_run():
    unnamed = scenario(TASK, Fault("kill_node", "receive", step=3))
    first = passed(unnamed)
    assert first.faults[0].message and passed(replace(unnamed, faults=first.faults)).trace == first.trace


# --- holds ------------------------------------------------------------------------------------------------------------


def test_a_held_connection_is_overtaken_by_another_between_the_same_machines():
    steps = (Call(1), Call(2), Read(3, ("r1", "r2")))
    report = passed(scenario(steps, Fault("hold", "send", message="PushTask", duration_ms=200.0)))
    (held_ms,) = times_ms(report, "a connection head0 -> node0")
    first_ms, last_ms = times_ms(report, "starts step")
    assert first_ms < held_ms + 200.0 <= last_ms


# --- permanent faults -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["kill_node", "power_loss", "drain", "freeze_node", "outage"])
def test_a_spare_node_stays_away_and_the_last_one_comes_back(kind):
    first = Fault(kind, "run", 1, permanent=True)
    second = Fault("kill_node", "rerun", permanent=True)
    steps = (Call(1, sleep_ms=2_000), Read(2, ("r1",)))
    report = passed(scenario(steps, first, second, spare_nodes=1, settings={"heartbeat_timeout_ms": 3_000}))
    assert len(times_ms(report, "will never come back")) == 1
    assert len(times_ms(report, "FAULT")) == 2 and len(times_ms(report, "has joined")) == 4


def test_a_majority_of_the_heads_comes_back():
    faults = [Fault("kill_head", "pause", 2, target=target, permanent=True) for target in (0, 0)]
    report = passed(scenario(TASK, *faults, heads=3, driver_on_head=False))
    assert len(times_ms(report, "will never come back")) == 1 and len(times_ms(report, "has joined")) == 6


def test_a_node_that_is_never_declared_dead_is_noticed():
    settings = {"heartbeat_timeout_ms": 500_000, "heartbeat_period_ms": 1_000}
    fault = Fault("freeze_node", "run", 1, permanent=True)
    report = run_scenario(scenario(TASK, fault, spare_nodes=1, settings=settings))
    assert report.kind == "liveness" and "never declared dead" in report.message


# --- memory -----------------------------------------------------------------------------------------------------------


def short_of_memory(retries):
    steps = (Call(1, sleep_ms=300, retries=retries), Read(2, ("r1",)))
    faults = Fault("memory_full", "run", 1, duration_ms=200.0), Fault("memory_full", "rerun", duration_ms=200.0)
    return scenario(steps, *faults, settings={"memory_monitor_period_ms": 5})


@pytest.mark.parametrize(("retries", "kills"), [(0, 1), (1, 2)])
def test_kills_of_the_memory_monitor_have_their_own_budget(retries, kills):
    assert len(times_ms(passed(short_of_memory(retries)), "has ended with status -9")) == kills


def test_a_memory_kill_that_counts_as_a_crash_is_noticed():
    def plant():
        memory_monitor.MemoryMonitor._kill_one = kill_like_a_crash

    def kill_like_a_crash(monitor, usage, threshold):
        if victim := memory_monitor.choose(monitor._candidates()):
            monitor._victim = monitor._processes.by_id[victim.worker_id]
            monitor.kills = monitor.kills + 1
            monitor._processes.kill(victim.worker_id, "a crash")

    assert "raised WorkerCrashedError" in run_scenario(short_of_memory(1), plant).message


# --- the driver -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "power"), [("kill_driver", False), ("kill_driver_node", False), ("kill_driver_node", True)]
)
def test_a_job_without_its_driver_leaves_nothing(kind, power):
    call = Call(3, args=(Arg("r2"),), actor="a1", sleep_ms=500)
    steps = (Actor(1), Call(2, sizes=(200_000,)), call, Read(4, ("r3",)))
    report = passed(scenario(steps, Fault(kind, "run", 3, flag=power), driver_on_head=False))
    assert len(times_ms(report, "program has ended")) == (kind == "kill_driver_node" and not power)


# --- programs ---------------------------------------------------------------------------------------------------------


def test_an_actor_in_a_cycle_lives_until_it_drops_the_reference():
    steps = (
        Actor(1, durable=True, restarts=-1, retries=-1, checkpoint_every=100),
        Call(2, "caller", sizes=(200_000,), handle="a1", count=1, where=Where("remote")),
        Call(4, "pass_box", (Arg("r2", nested=True),), actor="a1"),
        Read(5, ("r4",)),
        Drop(6, "a1"),
    )
    cyclic = scenario(steps, settings={"heartbeat_period_ms": 1_000})
    passed(cyclic)
    report = run_scenario(cyclic, lambda: library.METHODS.update(forget="    def forget(self, box): ...\n"))
    assert report.kind == "liveness" and "actors (1)" in report.message


def test_a_concurrency_group_has_its_own_limit():
    calls = [Call(n, actor="a1", sleep_ms=100, concurrency_group=x) for n, x in enumerate(("one", "one", "two"), 2)]
    report = passed(scenario((Actor(1, "threaded"), *calls, Read(5, ("r2", "r3", "r4")))))
    (first_ms,), (second_ms,), (other_ms,) = (times_ms(report, f"starts step {call.id}") for call in calls)
    assert other_ms < first_ms + 100.0 <= second_ms


# --- drills -----------------------------------------------------------------------------------------------------------


def test_a_payroll_is_right_in_a_job_whose_tasks_have_checkpoint_tickets():
    program = Program(Shape(nodes=1, checkpoints=True), (Payroll(1, stamped=True),))
    passed(replace(scenario([]), program=program))


@pytest.mark.parametrize(
    ("step", "target", "mistake", "symptom"),
    [
        (Payroll(1), "features.durable.actor.matching._is_equal", lambda *_: True, "has delivered [0, 0]"),
        (
            Backlog(1, sleep_ms=2_000),
            "features.succession.worker.crashed_callers.references_in",
            lambda _: [],
            "the backlog raised",
        ),
        (Billing(1), "owner.shell.submission.actor_submitter.with_key", lambda name, key: name, "has delivered [0, 0"),
        (
            Billing(1, count=4, crash_at=3, durable_dict=True),
            "features.durable.pickling.sharing._Graph.held_from_outside",
            lambda _: [],
            "has delivered [",
        ),
    ],
    ids=["payroll", "backlog", "keys", "aliases"],
)
def test_a_drill_finds_the_mistake_that_it_is_for(monkeypatch, step, target, mistake, symptom):
    passed(scenario([step]))
    monkeypatch.setattr(f"ftray.{target}", mistake)
    assert symptom in run_scenario(scenario([step])).message


@pytest.mark.parametrize("dealer", ["returns", "yields", "dynamic", "split"])
def test_a_shuffle_loses_rows_unless_attempts_are_compared(dealer):
    steps = [Shuffle(1, padding=110_000, mappers=2, dealer=dealer)]
    fault = Fault(FaultKind.KILL_NODE, "pause", 1, duration_ms=100.0)
    passed(scenario(steps, fault, pause_ms=50.0))
    uncompared = run_scenario(scenario(steps, fault, pause_ms=50.0, settings={"compare_attempts": 0}))
    assert "has lost the rows" in uncompared.message


def test_a_seeded_shuffle_fails_if_digests_cover_the_pickles_of_classes(monkeypatch):
    steps = [Shuffle(1, padding=110_000, dealer="returns", seeded=True, reads=True)]
    faulted = scenario(steps, Fault(FaultKind.KILL_NODE, "pause", 1, duration_ms=100.0), pause_ms=50.0)
    passed(faulted)
    monkeypatch.setattr("ftray.base.serialization.by_value.named", lambda parts, thing: parts)
    monkeypatch.setattr("ftray.worker.execution.attempt_values._filled", lambda *_: None)
    assert "AttemptsDifferError" in run_scenario(faulted).message


@pytest.mark.parametrize(
    ("step", "target", "mistake", "symptom"),
    [
        (Timing(1, padding=110_000), "worker.execution.attempt_values._filled", lambda *_: None, "AttemptsDifferError"),
        (
            Timing(1, padding=110_000, seeded=False),
            "owner.lineage.rerun_results.RerunResults._are_only_inputs",
            lambda *_: True,
            "have got different values",
        ),
    ],
    ids=["restoring", "refusing"],
)
def test_a_timed_loader_finds_the_mistake_that_it_is_for(monkeypatch, step, target, mistake, symptom):
    faulted = scenario([step], Fault(FaultKind.KILL_NODE, "pause", 1, duration_ms=100.0), pause_ms=50.0)
    passed(faulted)
    monkeypatch.setattr(f"ftray.{target}", mistake)
    assert symptom in run_scenario(faulted).message


def test_a_driver_that_reads_the_pieces_hangs_if_a_refusal_frees_their_container(monkeypatch):
    steps = [Shuffle(1, count=8, padding=60_000, stages=0, reads=True)]
    faulted = scenario(steps, Fault(FaultKind.KILL_NODE, "pause", 1, duration_ms=100.0), pause_ms=50.0)
    passed(faulted)
    monkeypatch.setattr("ftray.owner.lineage.rollback.Rollback.prepare_withdrawal", lambda *_: None)
    assert run_scenario(faulted).kind == "liveness"


@pytest.mark.parametrize("kind", [FaultKind.KILL_DRIVER, FaultKind.KILL_DRIVER_NODE])
def test_a_restarted_driver_repeats_a_billing(monkeypatch, kind):
    def key_of_this_job(method, key):
        return with_key(method, key + get_core().runtime.job_id.hex())

    restarted = scenario([Billing(1, count=6)], Fault(kind, "run", 1, 15.0, duration_ms=100.0), driver_on_head=False)
    assert times_ms(passed(restarted), "the driver is restarted")
    monkeypatch.setattr("ftray.owner.shell.submission.actor_submitter.with_key", key_of_this_job)
    assert "has delivered [0, 0" in run_scenario(restarted).message


def test_checkpointed_charges_are_skipped_only_for_the_same_till(monkeypatch):
    program = Program(Shape(nodes=1, scarce="", checkpoints=True), (Billing(1, checkpoint=True),))
    restarted = replace(scenario([], Fault(FaultKind.KILL_DRIVER, "pause", 1, 100.0), pause_ms=150.0), program=program)
    report = passed(restarted)
    assert times_ms(report, "the driver is restarted") < times_ms(report, "reused 3 of 3")
    monkeypatch.setattr("ftray.api.checkpoints.footprints._Cluster.why_lost", lambda cluster, actor: "")
    assert "has delivered [0, 0], not [0, 1]" in run_scenario(restarted).message


# --- surveys ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("interface", get_args(PoolInterface))
def test_a_call_that_raises_stop_iteration_costs_a_survey_no_result(interface):
    count = 5 if interface == "apply" else 60
    passed(scenario([Survey(1, count, odd=count - 3, raises=True, stops=True, interface=interface)]))


# --- relays -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mistake", "symptom"),
    [
        (lambda items: items.appendleft(items[0]), "has repeated the items [40]"),
        (lambda items: items.popleft(), "has lost the items [40]"),
        (lambda items: items.rotate(-1), "got item 40 after"),
    ],
    ids=["repeated", "lost", "reordered"],
)
def test_a_relay_finds_a_channel_that_mishandles_one_item(monkeypatch, mistake, symptom):
    get = _ActorEnd._get
    pending = [mistake]

    def get_wrongly(end, *request):
        items = end._queue.items
        if pending and len(items) > 1 and items[0][0] == 40:
            pending.pop()(items)
        get(end, *request)

    relay = scenario([Relay(1, producers=(), role="producer", maxsize=5, sleep_ms=20)])
    monkeypatch.setattr(_ActorEnd, "_get", get_wrongly)
    assert symptom in run_scenario(relay).message


@pytest.mark.parametrize(
    ("kind", "aim", "aims_at_queue"),
    [("kill_worker", 0, False), ("kill_worker", 1, False), ("kill_worker", 0, True), ("kill_node", 1, False)],
    ids=["producer", "consumer", "queue", "node"],
)
def test_a_relay_ends_after_any_death(kind, aim, aims_at_queue):
    step = Relay(1, home=1, producers=(1,), consumers=(1,), maxsize=3, aim=aim, aim_at=30, aims_at_queue=aims_at_queue)
    report = passed(scenario([step], Fault(kind, "run", 1, 0.02, duration_ms=100.0)))
    (fault_ms,) = times_ms(report, f"FAULT {kind}")
    assert 20 < sum(received_ms < fault_ms for received_ms in times_ms(report, "starts step 2")) < step.count
