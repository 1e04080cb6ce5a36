"""The table of a durable actor's calls, against a naive model.

The machine plays the shells: it delivers calls, runs them on a list that stands for the actor's state, commits and
crashes. The model is one list of all deliveries with the name of each one's state, and a dictionary of stored replies.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from ftray.base.wire.messages import PushActorTask, decode, encode
from ftray.features.durable.log.call_states import RAN, STAGED, TRANSITIONS, CallState
from ftray.features.durable.log.call_table import Admission, CallTable, IllegalMoveError, IncomingCall
from ftray.features.durable.log.records import BegunCall, DurableLog, Reply
from property_tests.validators.durable_calls import check_calls

ERROR = Reply(error=b"error")
TIMEOUT = b"timeout"
IN_BATCH = ("RAN", "SKIPPED")
WORKER = b"worker"
DURABLE = b"durable actor"

picks = st.integers(0, 7)
endings = st.sampled_from(["commit", "stage", "batch", "roll back"])
"""What follows a delivery: its commit is acknowledged or only sent, its batch stays open, or cannot be saved."""


@dataclass(eq=False)
class Delivery:
    call: IncomingCall
    key: bytes
    state: str
    reply: object = None


class Calls(RuleBasedStateMachine):
    """`write` appends its key to the state. `take` does too, but blocks unless the state's length is odd."""

    def __init__(self):
        super().__init__()
        self.records = []
        """What the state replicas have."""
        self.committed_replies = {}
        self.open_calls = {}
        """By key: the first push and the caller of each call whose caller may send it again."""
        self.received = {}
        """By key: the replies that callers have seen."""
        self.count = 0
        self.start_incarnation()

    def start_incarnation(self):
        self.log = DurableLog.restore(self.records)
        self.table = CallTable(self.log, {"read"})
        self.state = pickle.loads(self.log.state) if self.log.state else []
        self.in_flight = None
        self.deliveries = []
        """In the order of their last changes."""
        self.replies = dict(self.committed_replies)
        self.table.adopt_reply_refs({key: [key] for key, reply in self.replies.items() if has_refs(reply)})
        for key, begun in self.log.begun.items.items():
            call = IncomingCall(decode(begun.push), begun.payload, begun.caller)
            self.table.recover(call, key)
            self.deliveries.append(Delivery(call, key, "RECOVERED"))
        self.table_matches_the_model()
        for delivery in self.having("RECOVERED"):
            self.run(delivery)
            self.stage()

    # --- the model ---------------------------------------------------------------------------------------------------

    def having(self, *states):
        return [each for each in self.deliveries if each.state in states]

    def move(self, delivery, state):
        assert CallState[state] in TRANSITIONS[CallState[delivery.state]]
        delivery.state = state
        self.deliveries.remove(delivery)
        self.deliveries.append(delivery)

    def expected_admission(self, message):
        if (message.key or message.task_id) in self.replies:
            return Admission.REPEAT_REPLY
        if message.rerun and message.method != "read":
            return Admission.AWAIT_RESEND if message.key else Admission.REFUSE
        return Admission.RUN_ALONE if message.attempt >= 2 else Admission.RUN

    # --- the shells --------------------------------------------------------------------------------------------------

    def deliver(self, message, caller, ending):
        call = IncomingCall(message, b"", caller)
        delivery = Delivery(call, message.key or message.task_id, "ARRIVED")
        self.deliveries.append(delivery)
        admission = self.table.admit(call, WORKER)
        assert admission is self.expected_admission(message)
        if admission is Admission.REPEAT_REPLY:
            self.table.stage_duplicate(call)
            self.move(delivery, "STAGED")
            delivery.reply = self.replies[delivery.key]
            self.commit()
        elif admission is Admission.AWAIT_RESEND:
            self.table.await_resend(call)
            self.move(delivery, "AWAITING_RESEND")
        elif admission is Admission.REFUSE:
            self.skip(delivery, ERROR)
        else:
            self.run(delivery)
        for blocked in self.table.blocked.oldest():
            self.run(next(each for each in self.deliveries if each.call is blocked))
        if ending == "roll back" and self.having("RAN"):
            self.roll_back()
        if ending != "batch":
            self.stage()
        if ending == "commit":
            self.acknowledge_commit()

    def run(self, delivery):
        call = delivery.call
        method = call.message.method
        self.table.start(call)
        self.move(delivery, "RUNNING")
        self.table_matches_the_model()
        if method == "take" and len(self.state) % 2 == 0:
            assert self.table.block(call, None) is None
            self.move(delivery, "BLOCKED")
            self.log.begun.remove(delivery.key)
            return
        if method != "read":
            self.state.append(delivery.key)
        call.reply = delivery.reply = b"%d" % len(self.state)
        if method == "write_refs":
            call.reply = delivery.reply = Reply([call.reply], {0: ()})
            call.refs = [delivery.key]
        if method != "read" or call.message.key or call.from_log or self.having(*IN_BATCH):
            self.table.on_returned(call, 0)
            self.move(delivery, "RAN")
        elif self.in_flight is None:
            self.table.drop(call)
            self.move(delivery, "ENDED")
        else:
            self.table.stage_read(call)
            self.move(delivery, "STAGED")

    def skip(self, delivery, reply):
        self.table.skip(delivery.call, reply)
        self.move(delivery, "SKIPPED")
        delivery.reply = reply

    def stage(self):
        self.log.set_state(pickle.dumps(self.state))
        self.table.stage()
        batch = self.having(*IN_BATCH)
        for delivery in batch:
            self.log.begun.remove(delivery.key)
            if delivery.call.caller:
                self.replies[delivery.key] = delivery.reply
                for waiting in self.having("AWAITING_RESEND"):
                    if waiting.key == delivery.key:
                        waiting.reply = delivery.reply
                        self.move(waiting, "STAGED")
        for delivery in batch:
            self.move(delivery, "STAGED")
        self.commit()

    def roll_back(self):
        undone = self.having("RAN")
        assert self.table.roll_back() == [each.call for each in undone]
        self.state = pickle.loads(self.log.state) if self.log.state else []
        for delivery in undone:
            self.move(delivery, "ROLLED_BACK")
        self.table_matches_the_model()
        for delivery in undone:
            delivery.call.refs = None
            if len(undone) == 1:
                self.skip(delivery, ERROR)
            else:
                self.run(delivery)
            self.stage()

    def commit(self):
        if self.in_flight is None:
            self.table.begin_commit()
            self.in_flight = *self.log.take_record(1 << 30), dict(self.replies)
            for delivery in self.having("STAGED"):
                self.move(delivery, "COMMITTING")

    def replicate(self):
        record, is_snapshot, self.committed_replies = self.in_flight
        self.records = [record] if is_snapshot else [*self.records, record]

    def drop_blocked(self, delivery):
        self.table.drop(delivery.call)
        self.move(delivery, "ENDED")

    def forget(self, keys):
        released = [key for key in keys if has_refs(self.replies.pop(key, None))]
        assert self.table.forget(keys) == released
        for key in keys:
            self.open_calls.pop(key, None)

    # --- what callers do ---------------------------------------------------------------------------------------------

    @rule(
        method=st.sampled_from(["write", "write_refs", "take", "read"]),
        caller=st.sampled_from([WORKER, DURABLE]),
        ending=endings,
    )
    def new_call(self, method, caller, ending):
        self.count += 1
        key = b"%16d" % self.count
        message = PushActorTask(key, b"actor", method, 1, key=key if caller == DURABLE else b"")
        self.open_calls[key] = message, caller
        self.deliver(message, caller, ending)

    @precondition(lambda self: self.open_calls)
    @rule(pick=picks, attempt=st.integers(1, 2), ending=endings)
    def resend(self, pick, attempt, ending):
        """A new channel begins with a notice, which stages the batch and drops the old channel's blocked calls."""
        key = choose(list(self.open_calls), pick)
        first, caller = self.open_calls[key]
        self.stage()
        for delivery in self.having("BLOCKED"):
            if delivery.call.caller == caller:
                self.drop_blocked(delivery)
        task_id = key.replace(b" ", b"r") if first.key else key
        self.deliver(PushActorTask(task_id, b"actor", first.method, 1, attempt, key=first.key), caller, ending)

    @precondition(lambda self: self.open_calls)
    @rule(pick=picks, ending=endings)
    def successor_asks(self, pick, ending):
        first, _ = self.open_calls[choose(list(self.open_calls), pick)]
        if first.method != "read":
            self.stage()
            self.deliver(
                PushActorTask(first.task_id, b"actor", first.method, 1, 1, rerun=True, key=first.key), b"", ending
            )

    @rule(caller=st.sampled_from([WORKER, DURABLE]), ending=endings)
    def caller_crashes_before_its_call_arrives(self, caller, ending):
        """Its successor asks for the reply. Then a durable caller sends the call again, or another call arrives."""
        self.count += 1
        task_id = b"%16d" % self.count
        key = task_id if caller == DURABLE else b""
        self.stage()
        self.deliver(PushActorTask(task_id, b"actor", "write", 1, 1, rerun=True, key=key), b"", "batch")
        if key:
            message = PushActorTask(task_id, b"actor", "write", 1, key=key)
            self.open_calls[key] = message, caller
            self.deliver(message, caller, ending)
        else:
            self.new_call("write", DURABLE, ending)

    @precondition(lambda self: self.received.keys() & self.open_calls.keys())
    @rule(pick=picks)
    def acknowledge_reply(self, pick):
        self.forget([choose(sorted(self.received.keys() & self.open_calls.keys()), pick)])

    @precondition(lambda self: self.replies)
    @rule(caller=st.sampled_from([WORKER, DURABLE]))
    def caller_dies(self, caller):
        self.stage()
        for delivery in self.having("BLOCKED"):
            if delivery.call.caller == caller:
                self.drop_blocked(delivery)
        self.forget(self.log.replies_to(caller))
        self.open_calls = {key: call for key, call in self.open_calls.items() if call[1] != caller}

    @precondition(lambda self: self.having("BLOCKED"))
    @rule(pick=picks, is_cancelled=st.booleans())
    def blocked_call_ends(self, pick, is_cancelled):
        delivery = choose(self.having("BLOCKED"), pick)
        if is_cancelled:
            self.drop_blocked(delivery)
            self.open_calls.pop(delivery.key, None)
        else:
            self.skip(delivery, TIMEOUT)

    @precondition(lambda self: self.having("AWAITING_RESEND"))
    @rule(pick=picks)
    def no_resend_will_come(self, pick):
        key = choose(self.having("AWAITING_RESEND"), pick).key
        waiting = [each for each in self.having("AWAITING_RESEND") if each.key == key]
        assert self.table.end_awaiting(key) == [each.call for each in waiting]
        for delivery in waiting:
            self.move(delivery, "ENDED")

    # --- what happens to the actor -----------------------------------------------------------------------------------

    @precondition(lambda self: self.in_flight)
    @rule()
    def acknowledge_commit(self):
        self.replicate()
        self.in_flight = None
        answered = self.having("COMMITTING")
        assert self.table.end_commit() == [each.call for each in answered]
        for delivery in answered:
            self.move(delivery, "ANSWERED")
            assert delivery.call.reply == delivery.reply
            assert bool(delivery.call.refs) == has_refs(delivery.reply)
            if delivery.call.caller and not delivery.call.from_log:
                assert self.received.setdefault(delivery.key, delivery.reply) == delivery.reply
        if self.having("STAGED"):
            self.commit()

    @precondition(lambda self: self.having("RAN"))
    @rule()
    def outgoing_call_leaves_early(self):
        for delivery in self.having("RAN"):
            self.log.begun.set(delivery.key, BegunCall(delivery.call.caller, encode(delivery.call.message), b""))
        self.commit()

    @rule(is_commit_delivered=st.booleans())
    def crash(self, is_commit_delivered):
        if is_commit_delivered and self.in_flight:
            self.replicate()
        self.start_incarnation()

    # --- checks ------------------------------------------------------------------------------------------------------

    @invariant()
    def table_matches_the_model(self):
        check_calls(self.table)
        assert [each.call.state.name for each in self.deliveries] == [each.state for each in self.deliveries]
        assert self.table.batch == [each.call for each in self.having(*IN_BATCH, "RUNNING")]
        started = self.having("RUNNING", "ROLLED_BACK", "STAGED", "COMMITTING", *IN_BATCH)
        assert sorted(self.table.started_ids()) == sorted(each.call.message.task_id for each in started)
        assert {key: reply for key, (_, reply) in self.log.replies.items()} == self.replies

    @invariant()
    def each_call_takes_effect_once(self):
        assert len(set(self.state)) == len(self.state)
        for key, reply in self.received.items():
            if key in self.open_calls and self.open_calls[key][0].method != "read":
                assert (key in self.state) == (reply not in (ERROR, TIMEOUT))


def choose(items, pick):
    return items[pick % len(items)]


def has_refs(reply):
    return isinstance(reply, Reply) and bool(reply.refs)


TestCalls = Calls.TestCase
TestCalls.settings = settings(stateful_step_count=30)


def running_call(table, task_id=b"1", method="write"):
    call = IncomingCall(PushActorTask(task_id, b"actor", method, 1), b"", WORKER)
    assert table.admit(call, WORKER) is Admission.RUN
    table.start(call)
    return call


def test_a_move_that_the_table_does_not_list_is_refused():
    table = CallTable(DurableLog(), ())
    running_call(table)
    with pytest.raises(IllegalMoveError, match="cannot go from RUNNING to ROLLED_BACK"):
        table.roll_back()


def test_a_call_that_expires_another_is_answered_after_it():
    table = CallTable(DurableLog(), ())
    table.block(blocked := running_call(table), None)
    withdrawal = running_call(table, b"2")
    table.skip(blocked, TIMEOUT)
    check_calls(table)
    assert table.batch == [blocked, withdrawal]


def test_a_later_delivery_of_a_blocked_call_replaces_the_earlier_one():
    table = CallTable(DurableLog(), ())
    table.block(earlier := running_call(table), None)
    assert table.block(later := running_call(table), None) is earlier
    check_calls(table)
    assert table.blocked.all() == [later]


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        (lambda table, call: setattr(call, "state", STAGED), "is among the finished calls of the batch"),
        (lambda table, call: table.batch.append(call), "is in two places"),
        (lambda table, call: table.log.add_reply(WORKER, call.key, b""), "would take effect twice"),
        (lambda table, call: table.stage(), "none is in flight"),
        (lambda table, call: table.reply_refs.update({b"other": []}), "its references are kept"),
    ],
)
def test_the_audit_finds_damage(damage, text):
    table = CallTable(DurableLog(), ())
    table.on_returned(call := running_call(table), 0)
    assert call.state is RAN
    check_calls(table)
    damage(table, call)
    with pytest.raises(AssertionError, match=text):
        check_calls(table)
