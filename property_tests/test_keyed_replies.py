"""The retention of keyed replies against a dict, through commits and restarts."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.messages import PushActorTask
from ftray.features.durable.log.call_table import IncomingCall
from ftray.features.durable.log.keyed_replies import SMALL_BYTES, KeyedReplies, stored_key
from ftray.features.durable.log.records import DurableLog, size_of

KEYS_MAX = 3
LARGE = bytes(SMALL_BYTES + 1)
calls = st.tuples(st.sampled_from([b"a", b"b", b"c", b"d", b"e"]), st.sampled_from([b"small", LARGE]))


def answered(reply):
    return IncomingCall(PushActorTask(b"", b"", "method", 1), b"", b"", reply=reply)


@given(st.lists(st.tuples(st.lists(calls, max_size=12), st.booleans()), max_size=8))
def test_the_newest_keys_and_the_newest_large_replies_are_kept(commits):
    limits = KEYS_MAX, 2 * size_of(LARGE)
    log = DurableLog()
    replies = KeyedReplies(log, *limits)
    model = {}
    records = []
    for batch, restarts in commits:
        for staged in (batch[:1], batch[1:5], batch[5:]):
            new = {key: reply for key, reply in staged if key not in model}
            replies.add({key: answered(reply) for key, reply in new.items()})
            model = dict([*model.items(), *new.items()][-KEYS_MAX:])
            model.update(dict.fromkeys([key for key in model if model[key] == LARGE][:-2]))
        record, is_snapshot = log.take_record(1 << 30)
        records = [record] if is_snapshot else [*records, record]
        assert log.size_bytes == DurableLog.restore(records).size_bytes
        if restarts:
            log = DurableLog.restore(records)
            replies = KeyedReplies(log, *limits)
        assert {key: stored.reply for key, stored in log.keyed.items.items()} == model


def test_the_bytes_of_a_commit_do_not_grow_with_the_keys():
    log = DurableLog()
    replies = KeyedReplies(log, 2_000)
    sizes = []
    for number in range(10_000):
        replies.add({stored_key(f"{number:1000}"): answered(b"reply")})
        sizes.append(len(log.take_record(1 << 30)[0]))
    assert max(sizes) > 50_000 and sum(sizes) < 150 * len(sizes)
