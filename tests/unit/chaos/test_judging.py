"""Verdicts from the record of a run, and how it is written and shown (ftray/chaos/judging.py, record.py, shown.py)."""

from __future__ import annotations

import pytest

from ftray.chaos import judging
from ftray.chaos.campaign import LoadSamples, threads_per_cpu
from ftray.chaos.control import death_cause, exited_gracefully
from ftray.chaos.record import OVER, Check, Death, Event, Fault, Outcome, Phase, Run, Sample, decode, encode, verdict_of
from ftray.chaos.suite import read
from ftray.chaos.terminal import Lines, line_of, state
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.raylet.leasing.leases import OWNER_GONE


def run_with(*faults: Fault) -> Run:
    return Run(suite="x", seed=1, command="ftray chaos run x --seed 1", began="2026-01-01", faults=list(faults))


SUITE = read(b'[cluster]\n[[fault]]\nkind="kill"\ntarget="worker"\nevery_s=5\n[[fault]]\nkind="power"\nhits_min=0\n')


def test_a_run_that_never_hit_its_fault_says_so_and_fails() -> None:
    made = Fault(0, 0, "kill", "worker", 1.0, at_ms=2.0)
    never = Fault(1, 0, "kill", "worker", 1.0, why_not="no worker was running a task")
    optional = Fault(2, 1, "power", "heads", 1.0)
    check = judging.hits(SUITE, run_with(made, never, optional))
    assert check.verdict == "failed"
    assert check.details == ["kill worker: 1 of 2, because no worker was running a task"]
    assert judging.hits(SUITE, run_with(made, made, optional)).verdict == "held"
    assert judging.hits(read(b"fault = []"), run_with()).verdict == "undecided"
    never.why_not = OVER
    assert judging.hits(SUITE, run_with(made, never, optional)).verdict == "undecided"


def test_recoveries_are_held_against_their_budgets_and_the_limits_of_the_suite() -> None:
    faults = [Fault(0, 0, "kill", "worker", 0, at_ms=1, recovery_ms=time, budget_ms=30) for time in (10, 90, 200)]
    assert judging.recoveries(SUITE, run_with(faults[0])).verdict == "held"
    for factor, verdict in ((2.9, "failed"), (3, "held")):
        assert judging.recoveries(read(b"checks.budget_factor = %f" % factor), run_with(*faults)).verdict == verdict
    check = judging.recoveries(SUITE, run_with(*faults))
    assert check.verdict == "held" and check.text.endswith("n=3; over budget within chance: kill worker")
    assert check.details == ["kill worker: median 90 ms, n=3; 300% of its budget of 30 ms at a load of 1.0"]
    strict = read(b"[checks]\nrecovery_ms = 89\n")
    assert judging.recoveries(strict, run_with(*faults)).verdict == "failed"
    assert judging.recoveries(strict, run_with()).verdict == "held"


@pytest.mark.parametrize(
    ("late", "timely", "load", "verdict"),
    [(9, 0, 1.0, "held"), (10, 0, 1.0, "failed"), (10, 0, 2.9, "failed"), (10, 0, 3.0, "held"), (60, 40, 1.0, "held"),
     (1_200, 1_000, 1.0, "failed")],
)  # fmt: skip
def test_a_kind_fails_if_chance_and_load_do_not_explain_its_late_recoveries(late, timely, load, verdict) -> None:
    times = [90] * late + [10] * timely
    faults = [Fault(0, 0, "kill", "worker", 0, at_ms=1, recovery_ms=time, budget_ms=30, load=load) for time in times]
    assert judging.recoveries(SUITE, run_with(*faults)).verdict == verdict


def test_the_diagnosis_quotes_the_kind_that_is_over_budget() -> None:
    timely = Fault(0, 0, "kill", "worker", 0, at_ms=1, recovery_ms=10, budget_ms=30)
    run = run_with(timely, *[Fault(1, 1, "kill", "actor", 0, at_ms=2, recovery_ms=100, budget_ms=50)] * 10)
    run.checks = [judging.recoveries(SUITE, run)]
    what = judging.diagnosis(run).what
    assert "kill actor: median 100 ms, n=10; 200% of its budget" in what and "worker" not in what


def test_the_load_does_not_lengthen_the_timeouts_in_a_budget() -> None:
    assert Fault(0, 0, "cut", "leader", 0, recovery_ms=1_000, budget_ms=600, load=3).budget_share == 1


def test_the_load_of_a_recovery_is_the_mean_over_its_time() -> None:
    samples = LoadSamples()
    assert samples.mean(0, 10) == 1 and threads_per_cpu() > 0
    for now_ms, per_cpu in ((0, 9), (10, 0.5), (40, 5), (50, 2)):
        samples.add(now_ms, per_cpu)
    assert [samples.mean(*span) for span in ((0, 10), (0, 40), (20, 25), (35, 45))] == [1, 4, 5, 3.5]


def test_rounds_under_faults_are_compared_with_those_without() -> None:
    rounds = [(0.0, 2000.0), (2000.0, 5000.0), (5000.0, 9000.0), (9000.0, 90_000.0)]
    strict = read(b"[checks]\nslower_max = 1.5\n")
    check = judging.pace(SUITE, rounds, 2500.0, 10_000.0)
    assert check is not None and check.verdict == "held"
    assert check.text == "a round took 3.5 s under faults and 2.0 s without, 1.75 times as long"
    assert check.details == ["the longest of 2: 4.0 s, 2.00 times"]
    check = judging.pace(strict, rounds, 2500.0, 10_000.0)
    assert check is not None and check.verdict == "failed"
    assert judging.pace(SUITE, rounds, 3500.0, 8_000.0) is None  # none was under faults throughout
    assert judging.pace(strict, rounds, 3500.0, 8_000.0).verdict == "failed"


def test_a_slow_first_round_does_not_flatter_those_under_faults() -> None:
    check = judging.pace(SUITE, [(0.0, 9000.0), (9000.0, 18_000.0), (18_000.0, 21_000.0)], 9005.0, 18_005.0)
    assert check.text.endswith("3.00 times as long")


@pytest.mark.parametrize(
    ("series", "verdict"),
    [
        ([50, 70, 90, 110, 130, 150, 170, 190], "failed"),
        ([20, 200, 200, 200, 200, 200, 200, 200], "held"),  # it warms up
        ([50, 50, 50, 500, 50, 50, 50, 500], "held"),  # it comes back
        ([50], "held"),
    ],
)
def test_what_piles_up_is_told_from_what_comes_and_goes(series: list[int], verdict: str) -> None:
    assert judging.memory(SUITE, {"node 0": [judging.Usage(each << 20, 9) for each in series]}).verdict == verdict
    assert judging.descriptors({"node 0": [judging.Usage(9, each) for each in series]}).verdict == verdict


@pytest.mark.parametrize(("at_ms", "verdict"), [(900, "failed"), (1500, "held"), (3000, "held"), (60_000, "failed")])
def test_a_fault_explains_a_death_only_around_its_time(at_ms: float, verdict: str) -> None:
    run = run_with(Fault(0, 0, "cut", "node", 0, at_ms=1000, until_ms=2000, pids=[5]))
    run.deaths = [Death(at_ms, "node ab", 5, "gone")]
    assert judging.deaths(SUITE, run).verdict == verdict


@pytest.mark.parametrize(
    ("verdicts", "outcome"), [([], "held"), (["held", "undecided"], "held"), (["held", "failed"], "failed")]
)
def test_one_failed_check_fails_the_run(verdicts: list[str], outcome: Outcome) -> None:
    assert verdict_of([Check("c", verdict, "") for verdict in verdicts]) == outcome  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("outcome", "code"), [("held", 0), ("failed", 1), ("broken", 2), ("interrupted", 3), (None, 2)]
)
def test_the_outcome_is_the_exit_code(outcome: Outcome | None, code: int) -> None:
    run = run_with()
    run.outcome = outcome
    assert run.exit_code == code


def full_run() -> Run:
    run = run_with(
        Fault(0, 0, "kill", "worker", 1.0, at_ms=2.0, victim="worker 7", recovery_ms=31.4, recovery="a began")
    )
    run.phases = [Phase("start", 0.0, 5.0)]
    run.samples = [Sample(1.0, 2, 3)]
    run.checks = [Check("results", "failed", "wrong", ["one", "two"])]
    run.deaths = [Death(3.0, "node ab", 5, "gone")]
    run.notes = ["no cuts here"]
    run.outcome = "failed"
    run.error = ""
    return run


def test_a_report_is_read_back() -> None:
    assert decode(encode(full_run())) == full_run()


def test_all_that_happens_has_a_line_but_samples() -> None:
    run = full_run()
    said = []
    lines = Lines(said.append)
    for kind in ("phase", "fault", "recovery", "check", "death", "note", "sample", "end"):
        lines(run, Event(kind, 1500.0))  # type: ignore[arg-type]
    lines.end(run)
    assert len(said) == 7 and said[0] == "   1.50 s  cluster startup"
    assert "after 31 ms" in said[2] and said[3].endswith("two") and "--seed 1" in said[-1]


def test_a_death_has_a_line_if_no_fault_explains_it() -> None:
    run = full_run()
    assert "which no fault had hit: gone" in line_of(run, Event("death", 1.0))
    run.faults[0].pids = [5]
    assert line_of(run, Event("death", 1.0)) == ""


def test_what_programs_say_does_not_reach_the_terminal_as_commands() -> None:
    run = full_run()
    run.checks[0].details = ["\x1b[2Jgone"]
    assert line_of(run, Event("check", 1.0)).endswith("\\x1b[2Jgone")


def test_the_live_view_shows_phase_faults_throughput_and_failures() -> None:
    run = full_run()
    run.duration_s = 20
    run.checks = []
    run.deaths = []
    run.phases = [Phase("start", 0, 1000), Phase("faults", 1000)]
    run.faults.append(Fault(1, 0, "kill", "worker", 9.0, why_not="no worker was running a task"))
    run.samples = [Sample(100.0 * at, 4 * at, at) for at in range(51)]
    shown = dict(state(run, 6000.0))
    assert shown["phase"] == "faults, 5 of 20 s; kill worker is pending, because no worker was running a task"
    assert shown["faults"] == "kill worker 1 of 2"
    assert shown["tasks"].split() == ["200", "40", "per", "second", "█" * 10]
    assert shown["failures"] == "none"
    run.checks.append(Check("results", "failed", ""))
    run.lost = [Death(1.0, "worker", 5, "exit code 1")]
    assert dict(state(run, 6000.0))["failures"] == "results, 1 process lost that no fault had hit"
    assert state(run_with(), 0.0) == []


def test_workers_that_were_asked_to_end_are_no_deaths() -> None:
    heard = [
        DeathCauseRecord(exit_code=0, reason="it left"),
        DeathCauseRecord(signal=15, reason="its job is over"),
        DeathCauseRecord(signal=9, reason=OWNER_GONE),
        DeathCauseRecord(signal=15),
        DeathCauseRecord(exit_code=3, reason="a reason", stderr_tail=["one", "two"]),
    ]
    assert [death_cause(cause) for cause in heard if not exited_gracefully(cause)] == [
        "killed by SIGTERM", "exit code 3: a reason: two",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("for_s", "config", "verdict"),
    [(0.5, "", "failed"), (3, "", "undecided"), (13, "", "failed"), (3, "heartbeat_timeout_ms = 1500", "failed")],
)
def test_a_cut_within_the_heartbeat_timeout_cannot_show_a_death(for_s: float, config: str, verdict: str) -> None:
    suite = read(
        f"""
        cluster.config = {{{config}}}
        fault = [{{kind = "cut", target = "node", for_s = {for_s}}}]
        checks.given_up_min = 1
    """.encode()
    )
    assert judging.deaths(suite, run_with(Fault(0, 0, "cut", "node", 1.0, at_ms=2.0))).verdict == verdict


@pytest.mark.parametrize(("until_ms", "count"), [(9_500, 1), (12_600, 2)])
def test_too_many_deaths_name_a_fault_that_the_harness_has_ended_late(until_ms: float, count: int) -> None:
    suite = read(b'fault = [{kind = "cut", target = "node", for_s = 8}]\nchecks.given_up_max = 0')
    run = run_with(Fault(0, 0, "cut", "node", 0, at_ms=1_000, until_ms=until_ms, pids=[5]))
    run.deaths = [Death(9_000, "node ab", 5, "silent")]
    details = judging.deaths(suite, run).details
    assert len(details) == count and (count == 1 or "lasted 11.6 s instead of 8 s" in details[1])
