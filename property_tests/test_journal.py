"""The journal of a durable actor, against counting: each call takes effect as often as one attempt makes it."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.ids import children_prefix
from ftray.base.serialization.codec import NONE_PICKLED
from ftray.base.wire.ancestry import ANCESTRY_BYTES_MAX, Caller, Kind, Level, ancestry_of, encode, levels_of
from ftray.features.durable.log.journal import Journal
from ftray.features.durable.log.journal_holders import OPENING_CALLS
from ftray.features.durable.log.large_reads import outcome_of
from ftray.features.durable.log.records import DurableLog, JournalEntry

PARENT = bytes(16)
CALLS = st.lists(st.sampled_from([b"a" * 8, b"b" * 8, b"c" * 8]), max_size=5)


class Callee:
    def __init__(self, calls_max):
        self.calls_max = calls_max
        self.log = DurableLog()
        self.records = []
        self.effects = Counter()
        self.restart()

    def restart(self):
        record, is_snapshot = self.log.take_record(1 << 30)
        self.records = [record] if is_snapshot else [*self.records, record]
        self.log = DurableLog.restore(self.records)
        self.journal = Journal(self.log, self.calls_max, 1 << 20, outlives_jobs=True)

    def call(self, caller, call_id, digest):
        """Returns False if the call is refused."""
        journal = self.journal
        holder = journal.holder(caller)
        if (key := journal.find(holder, "method", digest, has_arguments=False)) is not None:
            journal.repeat(holder, key, call_id)
        elif journal.may_be_lost(holder, "method"):
            return False
        else:
            self.effects[digest] += 1
            journal.add(holder, {call_id: JournalEntry(holder.key, digest, "method", NONE_PICKLED)})
        return True


def level_of(parent, task_id, attempt):
    return Level(parent, task_id, children_prefix(task_id, attempt), Kind.TASK, b"owner", "there", attempt > 0)


def id_of(level, number):
    return level.run + number.to_bytes(4, "little")


@given(st.lists(CALLS, min_size=1, max_size=3), st.sampled_from([3, 1_000]), st.data())
def test_calls_take_effect_once_in_any_interleaving_of_attempts(subtasks, calls_max, data):
    """A parent has up to three attempts, and so has each of its subtasks. Only the last of each is sure to finish."""
    callee = Callee(calls_max)
    pending = []
    parent_attempts = data.draw(st.integers(1, 3))
    for parent_attempt in range(parent_attempts):
        parent = level_of(b"", PARENT, parent_attempt)
        for number, name in enumerate(data.draw(st.permutations(range(len(subtasks))))):
            attempts = data.draw(st.integers(1, 3))
            for attempt in range(attempts):
                level = level_of(encode(parent), parent.run + number.to_bytes(4, "little"), attempt)
                is_last = (parent_attempt, attempt) == (parent_attempts - 1, attempts - 1)
                made = subtasks[name] if is_last else subtasks[name][: data.draw(st.integers(0, 5))]
                caller = encode(Caller(encode(level), "subtask", b"%d" % name))
                pending.append([(caller, level.run + at.to_bytes(4, "little"), x) for at, x in enumerate(made)])
    is_refused = False
    while pending := [calls for calls in pending if calls]:
        calls = pending[data.draw(st.integers(0, len(pending) - 1))]
        is_refused |= not callee.call(*calls.pop(0))
        if not data.draw(st.integers(0, 5)):
            callee.restart()
        assert len(callee.journal.entries) <= calls_max

    expected = Counter(digest for calls in subtasks for digest in calls)
    assert callee.effects <= expected if is_refused else callee.effects == expected
    assert not is_refused or calls_max < expected.total()
    assert is_refused or not callee.journal.unmatched(callee.journal.holder(encode(Caller(encode(parent)))), True, [])
    while levels := callee.journal.questions():
        callee.journal.on_finished({level.id for level in levels})
    callee.restart()
    assert not callee.journal.holders and not callee.log.tables_bytes


@given(st.integers(1, 300), st.integers(1, 300), st.sampled_from([0, 3_000, 20_000]))
def test_a_repeated_read_gets_its_first_outcome_or_fails(steps, period, padding_bytes):
    """Each step reads a value and changes the actor. The value changes after each `period` steps."""

    def value_at(step):
        return b"%d" % (step // period) + bytes(padding_bytes)

    journal = Callee(calls_max=400).journal
    first, second = (level_of(b"", PARENT, attempt) for attempt in range(2))
    holder = journal.holder(encode(Caller(encode(first))))
    for step in range(steps):
        read = JournalEntry(holder.key, b"r" * 8, "read", value_at(step), False, is_read=True)
        change = JournalEntry(holder.key, b"c" * 8, "change", NONE_PICKLED)
        journal.add(holder, {id_of(first, 2 * step): read, id_of(first, 2 * step + 1): change})

    holder = journal.holder(encode(Caller(encode(second))))
    present = value_at(steps - 1)
    for step in range(steps):
        entry = journal.entries.get(journal.find(holder, "read", b"r" * 8, has_arguments=False))
        if entry is not None and entry.outcome not in (b"", outcome_of(present)):
            assert value_at(0) != present, "a read of a constant is never refused"
            return
        assert ((entry and entry.reply) or present) == value_at(step)
        assert journal.find(holder, "change", b"c" * 8, has_arguments=False)


def test_the_questions_are_in_the_order_of_their_callers():
    """The order of a set would differ between two simulated runs of one seed."""
    callee = Callee(calls_max=100)
    levels = [level_of(b"", bytes([number]) * 16, 0) for number in range(20)]
    for level in levels:
        callee.call(encode(Caller(encode(level))), id_of(level, 0), b"a" * 8)
    assert list(callee.journal.questions()) == levels


def test_a_full_journal_keeps_the_first_calls_of_a_busy_caller():
    callee = Callee(calls_max=100)
    first, second = (level_of(b"", PARENT, attempt) for attempt in range(2))

    def call(level, number):
        caller = encode(Caller(ancestry_of(level)))
        return callee.call(caller, id_of(level, number), number.to_bytes(8, "little"))

    assert all(call(first, number) for number in range(300))
    assert [call(second, number) for number in range(OPENING_CALLS + 1)] == [True] * OPENING_CALLS + [False]
    assert set(callee.effects.values()) == {1}


def test_a_deep_ancestry_is_bounded_and_keeps_its_ends():
    ancestry = b""
    for depth in range(1_000):
        ancestry = ancestry_of(level_of(ancestry, depth.to_bytes(16), 0))
        assert len(ancestry) < ANCESTRY_BYTES_MAX + 200
    depths = [int.from_bytes(level.id) for level in levels_of(ancestry)]
    assert (depths[:16], depths[-16:]) == (list(range(16)), list(range(984, 1_000)))
