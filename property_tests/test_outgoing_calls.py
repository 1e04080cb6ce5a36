"""A durable actor's outgoing calls, against a naive callee and a sender that crashes at any moment."""

from __future__ import annotations

import itertools

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.features.durable.log import outgoing_calls
from ftray.features.durable.log.outgoing_calls import Outgoing, OutgoingCalls
from ftray.features.durable.log.records import BegunCall, DurableLog, EarlyCall, OutgoingCall

CALLEE = b"callee"


def describe(call):
    return OutgoingCall(call["deposit"], (), call["key"], CALLEE, b"", "")


def describe_early(call):
    return EarlyCall(CALLEE, "deposit", "deposit", 1, call["deposit"], (), ())


class Transfers(RuleBasedStateMachine):
    """The state is the number of deposits that the sender has made. Each method makes the next ones."""

    def __init__(self):
        super().__init__()
        self.ids = (b"%16d" % number for number in itertools.count())
        self.records = []
        self.in_flight = None
        self.stored = set()
        self.applied = []
        self.start(DurableLog())

    def start(self, log):
        self.log, self.logic, self.steps, self.sent = log, OutgoingCalls(log, 1 << 30), [], []
        self.count = int(log.state or b"0")
        self.in_flight = None
        self.confirmed = False
        restored = [self.call(record.task, record.key) for record in log.outgoing.items.values()]
        for call in restored:
            self.logic.add_restored(call)
        self.logic.replace_restored(restored, describe)
        if begun := log.begun.items.get(b"method"):
            for _ in range(int(begun.payload) - self.count):
                self.make_call()
        self.stage()

    def call(self, deposit, key):
        task_id = next(self.ids)
        return Outgoing(task_id, key or task_id, CALLEE, 1, True, {"deposit": deposit, "key": key or task_id})

    @rule()
    def make_call(self):
        deposit = b"%d" % self.count
        self.count = self.count + 1
        earlier = [key for key, early in self.logic.candidates(CALLEE, "deposit", deposit) if early.args == deposit]
        self.logic.add(self.call(deposit, earlier[0] if earlier and self.logic.claim(earlier[0]) else b""))

    @precondition(lambda self: self.logic.uncommitted)
    @rule()
    def release_early(self):
        self.log.begun.set(b"method", BegunCall(b"", b"", b"%d" % self.count))
        self.steps.append(self.logic.release_early(describe_early))

    @rule()
    def stage(self):
        plan = self.logic.plan()
        self.log.set_state(b"%d" % self.count)
        self.log.begun.remove(b"method")
        self.steps.append(step := self.logic.stage(plan, describe, lambda _: None))
        assert not step.unmatched

    @precondition(lambda self: self.in_flight is None)
    @rule(room=st.sampled_from([0, 1 << 30]))
    def send_commit(self, room):
        self.in_flight = (*self.log.take_record(room), self.steps)
        self.steps = []

    def hold(self):
        record, snapshot, _ = self.in_flight
        self.records = [record] if snapshot else [*self.records, record]

    @precondition(lambda self: self.in_flight is not None)
    @rule()
    def commit_is_held(self):
        self.hold()
        for step in self.in_flight[2]:
            self.sent += step.release
            for call in step.finished:
                self.logic.on_finished(CALLEE, call.key)
        self.in_flight = None
        self.confirmed = True

    @precondition(lambda self: self.sent)
    @rule()
    def callee_answers(self):
        call = self.sent.pop(0)
        if call.key not in self.stored:
            self.stored.add(call.key)
            self.applied.append(int(call.item["deposit"]))
        assert self.logic.end(call.task_id) is None

    @precondition(lambda self: self.confirmed)
    @rule()
    def callee_forgets(self):
        self.stored &= set(self.logic.keys_for(CALLEE))

    @rule(last_commit_arrives=st.booleans())
    def crash(self, last_commit_arrives):
        if self.in_flight is not None and last_commit_arrives:
            self.hold()
        self.start(DurableLog.restore(self.records))

    @invariant()
    def deposits_are_applied_once_and_in_order(self):
        assert self.applied == list(range(len(self.applied)))
        assert len(self.applied) <= self.count

    def teardown(self):
        for _ in range(3):
            self.stage()
            if self.in_flight is not None:
                self.commit_is_held()
            self.send_commit(1 << 30)
            self.commit_is_held()
            while self.sent:
                self.callee_answers()
        assert self.applied == list(range(self.count))
        assert not self.logic.calls and not DurableLog.restore(self.records).tables_bytes


TestTransfers = Transfers.TestCase
TestTransfers.settings = sequences()


def task(number, size=10):
    call = Outgoing(b"%16d" % number, b"", b"", size, True, {"deposit": b"", "key": b""})
    call.function_id = b"function"
    return call


def test_a_function_is_in_the_log_while_one_of_its_tasks_is():
    log = DurableLog()
    logic = OutgoingCalls(log, 1 << 20)
    for number in range(2):
        logic.add(task(number))
    for number, expected in enumerate(({b"function": b"code"}, {b"function": b"code"}, {})):
        logic.stage(logic.plan(), describe, lambda _: b"code")
        assert log.functions.items == expected
        logic.end(b"%16d" % number)


def test_calls_over_the_limits_are_sent_without_a_record(monkeypatch):
    monkeypatch.setattr(outgoing_calls, "EARLY_BYTES_MAX", 1)
    log = DurableLog()
    logic = OutgoingCalls(log, 1000)
    calls = [Outgoing(b"%16d" % n, b"%16d" % n, CALLEE, 400, True, {"deposit": b"", "key": b""}) for n in range(2)]
    for call in calls:
        logic.add(call)
    assert logic.release_early(describe_early).release == calls
    assert len(log.early.items) == 1 and logic.over_limit
    logic.stage(logic.plan(), describe, lambda _: None)
    assert list(log.outgoing.items) == [calls[0].task_id] and not log.early.items
    assert len(list(logic.keys_for(CALLEE))) == 2
