"""Jobs that write, merge and crash in one checkpoint directory, against a dict."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.checkpoint_records import append
from support.fake_bucket import EXPIRED, FakeBucket, always

from ftray.base import system
from ftray.features.checkpoints import merging
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.store import CheckpointStore

pytestmark = pytest.mark.heavy

KEYS = [bytes([number]) * 16 for number in range(1, 4)]
steps = st.tuples(
    st.sampled_from(["write", "write", "write", "merge", "merge", "read", "restart"]),
    st.integers(0, 1),
    st.sampled_from(KEYS),
    st.sampled_from([None, None, "write", "discard", "read"]),
)


class Job(CheckpointStore):
    def _wake(self):
        """It merges only when the test says so."""


@given(st.lists(steps, min_size=8, max_size=30), st.booleans(), st.randoms(use_true_random=False))
def test_a_new_job_finds_the_newest_record_of_each_key(steps, keeps_files, random):
    """A record is superseded by a later one of its job, or of a job that started after it was written. Of those that
    are not, the same one counts before and after a merge."""

    def start():
        return Job(FakeBucket(files)), set().union(*newest.values())

    def read_all():
        store, _ = start()
        return {key: record.values[0] for key in KEYS if (record := store.lookup("f", key))}

    files = {}
    newest = {}
    with (
        mock.patch.multiple(merging, FAN_IN=2, FAN_IN_AT_END=2),
        mock.patch.object(system, "wall_time", partial(random.randrange, 3)),
    ):
        jobs = [start(), start()]
        for number, (action, who, key, failing) in enumerate(steps):
            store, seen = jobs[who]
            store.storage.keeps_files = keeps_files
            if action == "write":
                append(store, "f", [(key, Record([value := b"%d" % number]))])
                newest[key] = newest.get(key, set()) - seen | {value}
                seen.add(value)
            elif action == "merge":
                before = read_all()
                store.storage.fault = failing and always(EXPIRED, failing, "delete")
                store._merge(at_end=key == KEYS[0])
                store.storage.fault = None
                assert read_all() == before
            elif action == "read":
                store.lookup("f", key)
            else:
                jobs[who] = start()
        found = read_all()
    assert found.keys() == newest.keys()
    assert all(value in newest[key] for key, value in found.items())
