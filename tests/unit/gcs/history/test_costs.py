"""The accounts of a job add up, count overlapping waits once, and stay bounded."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.gcs.history import costs
from ftray.gcs.history.costs import Account
from ftray.gcs.history.storage import VERSION

JOB = b"\1\2\3\4"
OTHER = b"\5\6\7\10"
WAITS = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)), max_size=8)


def stored(*accounts):
    values = {costs.account_key(job, 1.0, b"node", n): costs.encode_account(x) for n, (job, x) in enumerate(accounts)}
    return costs.accounts_by_job(values)


@given(st.lists(WAITS, min_size=1, max_size=3))
def test_the_wait_of_a_job_is_the_union_of_those_of_its_nodes(nodes):
    accounts = [Account(VERSION) for _ in nodes]
    for account, waits in zip(accounts, nodes):
        for wait in waits:
            account.add(0, 0, [wait])
    seconds = {second for waits in nodes for wait in waits for second in range(*wait)}
    assert costs.cost_of(stored(*((JOB, x) for x in accounts)), [JOB.hex()])["waiting_s"] == len(seconds)


def test_many_waits_keep_their_total_in_a_bounded_account():
    account = Account(VERSION)
    for number in range(300):
        account.add(0, 0, [(10 * number, 10 * number + 2), (10 * number + 1, 10 * number + 3)])
    assert (len(account.waits), costs.waited_s(account.waits)) == (costs.SPANS_MAX, pytest.approx(900))


def test_a_submission_has_the_cost_of_all_its_drivers():
    accounts = stored((JOB, Account(VERSION, 3_000_000)), (OTHER, Account(VERSION, 500_000, 250_000)))
    cost = costs.cost_of(accounts, [JOB.hex(), OTHER.hex()])
    assert costs.describe_cost(cost) == "3.5 s useful, 250 ms repeated, 0 ms waiting for machines"
    assert costs.cost_of(accounts, ["ffffffff"]) is None


def test_invalid_reports_and_records_are_left_out():
    account = Account(VERSION)
    account.add(1 << 70, -5, [(math.nan, 1.0), (0.0, math.inf), (2.0, 1.0)])
    assert stored((JOB, account)) == {JOB.hex(): [Account(VERSION, costs.TIME_MAX_US)]}
    assert stored((JOB, Account(VERSION + 1, 5))) == costs.accounts_by_job({costs.prefix_of(JOB): b"\xc1"}) == {}
