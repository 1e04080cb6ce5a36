"""Transfers between durable accounts in random programs: the check of their statements, drawing, and scenario files."""

from __future__ import annotations

import random
import re

import pytest
from msgspec.structs import replace

from chaos.programs import FaultSummary, Outcome, Program, Shape, judge, render, shrink
from chaos.programs.records import Statement
from chaos.programs.simplifying import simpler_steps
from chaos.programs.steps import Account, Audit, Call, Inspect, Kill, Payment, Transfer
from ftray.base.user_input.files import Document, UserFileError
from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.scenario import Choices, Scenario, draw_scenario

NONE = FaultSummary()
SINGLE = (NONE, FaultSummary(worker_kills=1), FaultSummary(node_deaths=1), FaultSummary(drains=1, silences=2))
TWO_DEATHS = FaultSummary(node_deaths=2)
MANY = FaultSummary(worker_kills=9, node_deaths=9, drains=9, silences=9, disk_full=1, corruptions=1, head_faults=1)

ACCOUNTS = (Account(1), Account(2), Account(3))
PAY = Transfer(4, "b1", (Payment(("b2",), 10), Payment(("b2", "b3"), 20, "put")), background=True)
"""Deposits 5 and 6 go from b1 to b2, which forwards half of the second to b3 as deposit 7."""
RIGHT = {"b1": [(5, -10), (6, -20)], "b2": [(5, 10), (6, 20), (7, -10)], "b3": [(7, 10)]}


def statement(entries, receipts=None):
    return Statement(1000 + sum(amount for _, amount in entries), tuple(entries), receipts or {})


def audit(receipts=None, **changed):
    entries = RIGHT | changed
    return Outcome(9, statements=(statement(entries["b1"], receipts), *map(statement, (entries["b2"], entries["b3"]))))


def judged(*outcomes, faults=NONE, steps=(PAY,)):
    return judge(Program(Shape(), (*ACCOUNTS, *steps, Audit(9))), outcomes, [], faults)


def problems(*outcomes, **how):
    return [each.error or each.kind for each in judged(*outcomes, **how)]


def test_right_statements_pass():
    assert judged(audit()) == []


@pytest.mark.parametrize("faults", SINGLE)
def test_a_lost_deposit_is_named_and_changes_the_sum(faults):
    assert [each.message for each in judged(audit(b2=[(6, 20), (7, -10)]), faults=faults)] == [
        "deposit 5 (10 from b1 to b2, step 4) is lost: it was sent, and has not arrived",
        "the balances add up to 2990, not 3000",
    ]


@pytest.mark.parametrize("faults", [NONE, MANY])
def test_no_fault_excuses_a_doubled_or_reordered_deposit(faults):
    doubled = judged(audit(b3=[(7, 10), (7, 10)]), faults=faults)[0]
    assert doubled.message == "deposit 7 (10 from b2 to b3, step 4) is doubled: b3 has booked it 2 times"
    (reordered,) = judged(audit(b2=[(6, 20), (7, -10), (5, 10)]), faults=faults)
    assert reordered.message == "b1 has sent the deposits [5, 6], and b2 has received them as [6, 5]"


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"b2": [(5, 10), (6, 20)], "b3": []}, ["lost"]),
        ({"b1": [], "b2": [], "b3": []}, ["lost", "lost"]),
        ({"b1": [(6, -20)]}, ["unpaid", "lost", "sum"]),
        ({"b2": [(5, 11), (6, 20), (7, -10)], "b3": [(7, 9)]}, ["wrong", "wrong"]),
        ({"b1": [(6, -20), (5, -10)], "b2": [(6, 20), (7, -10), (5, 10)]}, ["reordered"]),
    ],
)
def test_other_wrong_entries_are_caught_even_if_the_sum_is_right(changed, expected):
    assert problems(audit(**changed)) == expected


def test_two_lost_nodes_excuse_only_a_deposit_that_needs_an_object():
    assert problems(audit(b2=[(5, 10)], b3=[]), faults=TWO_DEATHS) == []
    assert problems(audit(b2=[(6, 20), (7, -10)]), faults=TWO_DEATHS) == ["lost"]


def test_an_account_may_die_only_with_both_replicas_of_its_state():
    died = Outcome(9, error="ActorDiedError")
    assert [problems(died, faults=faults) for faults in SINGLE] == [["ActorDiedError"]] * len(SINGLE)
    assert problems(died, steps=(PAY, Kill(8, "b1", restart=True))) == ["ActorDiedError"]
    assert problems(died, faults=TWO_DEATHS) == []
    assert problems() == ["missing"]


def test_only_two_lost_nodes_may_lose_a_receipt_and_only_a_kept_one():
    lost = Outcome(9, error="OwnerDiedError")
    dropped = Transfer(4, "b1", (Payment(("b2",), 10),), background=True)
    kept = replace(dropped, receipts="keep")
    assert problems(lost, steps=(kept,), faults=TWO_DEATHS) == []
    assert problems(lost, steps=(dropped,), faults=TWO_DEATHS) == ["OwnerDiedError"]
    assert all(problems(lost, steps=(kept,), faults=faults) == ["OwnerDiedError"] for faults in SINGLE)


def test_what_an_account_has_answered_stays_true():
    steps = (PAY, Inspect(8, "b2"))
    before = [(6, 20), (7, -10)]
    assert problems(Outcome(8, statements=(statement([(5, 10)]),)), audit(), steps=steps) == []
    assert problems(Outcome(8, statements=(statement(before),)), audit(), steps=steps) == ["forgotten"]
    stale = Outcome(8, statements=(statement([]),))
    assert problems(stale, audit(), steps=(PAY, Inspect(8, "b1"))) == ["lost", "lost"]


@pytest.mark.parametrize(
    ("receipts", "expected"), [({5: 0, 6: 1}, []), ({5: 0}, ["receipt"]), ({5: 0, 6: 2}, ["receipt"])]
)
def test_kept_references_give_the_results_of_their_deposits(receipts, expected):
    assert problems(audit(receipts), steps=(replace(PAY, receipts="keep"),)) == expected


# --- drawing, shrinking and files -------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def scenarios():
    return [draw_scenario(seed, Choices(calls=8, transfers=True)) for seed in range(40)]


def test_programs_use_each_kind_of_transfer_and_faults_are_aimed_at_them(scenarios):
    sources = [render(each.program).partition("def main")[2] for each in scenarios]
    features = [
        'receipts="wait"', 'receipts="keep"', r"\.collect\.", r"\.statement\.", r"route=\[b\d+, b", r"\), dict\(",
        'via="put"', 'via="task"', r"route=.*padding=", "receipt=", "Account.*checkpoint_every", "detached",
        r"Account.*dict\(", r"kill\(b\d+, no_restart", r"\n    b\d+\.pay", r"\.view\.",
    ]  # fmt: skip
    assert [each for each in features if sum(bool(re.search(each, source)) for source in sources) < 3] == []
    aimed = set()
    for scenario in scenarios:
        ids = {n for x in scenario.program.steps if isinstance(x, Transfer) for n in (x.id, *x.children)}
        aimed.update(fault.kind for fault in scenario.faults if fault.after == "run" and fault.step in ids)
    assert aimed >= {"kill_worker", "kill_node", "partition", "drain"}


def test_programs_stay_valid_when_they_shrink_and_survive_a_file(scenarios):
    rng = random.Random(0)
    for scenario in scenarios[:10]:
        program = scenario.program.without(step.id for step in scenario.program.steps if rng.random() < 0.15)
        for step in rng.sample(program.steps, len(program.steps) // 2):
            if step in program.steps and (variants := simpler_steps(program, step)):
                program = program.replacing(rng.choice(variants))
        for each in (scenario, replace(scenario, program=program)):
            assert scenario_files.scenario_of(Document(scenario_files.encode(each))) == each


def test_shrinking_leaves_two_accounts_and_one_plain_deposit(scenarios):
    def has_transfer(program, faults):
        return any(isinstance(step, Transfer) for step in program.steps)

    *accounts, transfer = shrink(scenarios[0].program, [], has_transfer, budget=60)[0].steps
    assert accounts == [Account(each.id) for each in accounts] and len(accounts) == 2
    assert transfer == Transfer(transfer.id, transfer.target, (Payment(transfer.payments[0].route[:1]),))


def test_a_seed_without_transfers_has_the_scenario_that_it_has_when_they_are_off():
    drawn = {seed: draw_scenario(seed, Choices(calls=4, durable=True)) for seed in range(12)}
    plain = [seed for seed, each in drawn.items() if Audit not in map(type, each.program.steps)]
    assert 0 < len(plain) < len(drawn)
    assert all(drawn[seed] == draw_scenario(seed, Choices(calls=4, durable=True, transfers=False)) for seed in plain)


@pytest.mark.parametrize(
    ("step", "complaint"),
    [
        (Transfer(4, "b1", (Payment(("b2); import os",)),)), "which no earlier step defines"),
        (Transfer(4, "b1", (Payment(("b1",)),)), "none pays itself"),
        (Transfer(4, "b1", (Payment(("b2",), 0),)), "'amount' is 0"),
        (Transfer(4, "b2", (Payment(("b1",)),), "wait"), "it could deadlock"),
        (Kill(4, "b1"), "only be killed with 'restart'"),
        (Call(4, "view"), "needs a durable 'actor'"),
    ],
)
def test_a_wrong_step_in_a_file_is_refused(step, complaint):
    scenario = Scenario(seed=0, layout=Layout(), faults=(), program=Program(Shape(), (*ACCOUNTS, step)))
    with pytest.raises(UserFileError, match=complaint):
        scenario_files.scenario_of(Document(scenario_files.encode(scenario)))
