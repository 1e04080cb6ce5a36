"""The pure parts of holding a durable actor's state: parts, copies, files and the choice of replicas."""

from __future__ import annotations

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.state_replica_messages import ReplicaHello
from ftray.features.durable.replication import file_format
from ftray.features.durable.replication.choice import Failure, ReplicaChoice
from ftray.features.durable.replication.copies import Copy, is_current, is_obsolete
from ftray.features.durable.replication.parts import PART_BYTES, join, split
from ftray.gcs.state.replica_records import VERSION, Member, ReplicaSet, repair_rank, worker_rank

ACTOR = b"a" * 16
TAG = (worker_rank(3, 0), 2)
SIZES = st.one_of(st.integers(1, 40), st.sampled_from((PART_BYTES - 1, PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES)))
HISTORIES = st.lists(st.tuples(SIZES, st.booleans()), min_size=1, max_size=5)


def commits_of(history):
    """Each commit's parts and number, and the state after it."""
    state = []
    for number, (size, is_snapshot) in enumerate(history, 1):
        data = bytes([number]) * size
        is_snapshot = is_snapshot or number == 1
        state = [data] if is_snapshot else [*state, data]
        yield (split(data, is_snapshot), number), state


def written(history, synced):
    """A file whose first `synced` commits were synced, and the state and length after each commit."""
    data = bytearray(file_format.RECORDS_AT)
    data += b"".join(file_format.records([file_format.header(ACTOR, b"id", TAG)], len(data)))
    steps = []
    for index, (commit, state) in enumerate(commits_of(history)):
        data += b"".join(file_format.records([commit], len(data)))
        steps.append((state, len(data)))
        if index < synced:
            new, at = file_format.mark(len(data), index % 2) if index else (file_format.preamble(len(data)), 0)
            data[at : at + len(new)] = new
    return data, steps


def parse(data, actor_id=ACTOR):
    return file_format.parse(actor_id, io.BytesIO(data).read)


@given(HISTORIES, st.data())
def test_a_torn_file_keeps_every_synced_commit_and_only_whole_ones(history, data):
    synced = data.draw(st.integers(1, len(history)))
    file, steps = written(history, synced)
    cut = data.draw(st.integers(steps[synced - 1][1], len(file)))
    copy = parse(file[:cut] + bytes(data.draw(st.integers(0, 40))))
    assert join(copy.parts) == [state for state, length in steps if length <= cut][-1]
    assert (copy.copy_id, copy.tag) == (b"id", TAG)


@given(HISTORIES, st.data())
def test_a_damaged_file_never_gives_an_earlier_state(history, data):
    file, steps = written(history, len(history))
    at = data.draw(st.integers(0, len(file) - 1))
    with pytest.raises(file_format.DamagedFileError):
        parse(file[:at])
    file[at] ^= 1 << data.draw(st.integers(0, 7))
    try:
        assert join(parse(file).parts) == steps[-1][0] and at < file_format.RECORDS_AT  # one of the two marks
    except file_format.DamagedFileError:
        pass


def test_a_foreign_file_is_refused(monkeypatch):
    with pytest.raises(file_format.DamagedFileError, match="another actor"):
        parse(written([(5, True)], 1)[0], b"b" * 16)
    with monkeypatch.context() as patch:
        patch.setattr(file_format, "VERSION", 2)
        file, _ = written([(5, True)], 1)
    with pytest.raises(file_format.LaterVersionError, match="version 2"):
        parse(file)


@given(HISTORIES, st.integers(1, 3))
def test_a_writer_that_stops_halfway_leaves_the_copy_as_it_was(history, sent):
    copy = Copy(ACTOR, b"id")
    copy.admit(TAG)
    for (parts, number), state in commits_of(history):
        for part in parts:
            copy.stage(*part)
        copy.commit(number)
        assert join(copy.parts) == state
    before = join(copy.parts), copy.tag, copy.size_bytes
    assert copy.admit((worker_rank(4, 0), 1)) and not copy.admit(TAG)
    with pytest.raises(ValueError, match="begin with a snapshot"):
        copy.stage(0, b"an entry")
    for part in split(bytes(4 * PART_BYTES), True)[:sent]:
        copy.stage(*part)
    copy.abort()
    assert (join(copy.parts), copy.tag, copy.needed_bytes) == before


TAGS = st.tuples(st.builds(worker_rank, st.integers(2, 4), st.just(0)), st.integers(1, 5))


@given(TAGS, st.sampled_from((b"id", b"other")))
def test_only_a_members_copy_is_trusted_and_none_that_a_record_may_name_is_dropped(tag, copy_id):
    replicas = ReplicaSet(VERSION, TAG[0], (Member(b"node", "", b"id", TAG[1], False),), 4)
    copy = Copy(ACTOR, copy_id)
    copy.tag = tag
    assert is_current(copy_id, tag, replicas) == (copy_id == b"id" and tag >= TAG)
    assert is_obsolete(copy, replicas) == (copy_id != b"id" and tag < (TAG[0], 4))
    assert not is_obsolete(copy, None)


@given(st.integers(1, 300), st.lists(st.binary(min_size=16, max_size=16), min_size=1, max_size=4))
def test_repairs_rank_between_two_workers(incarnation, node_ids):
    above = worker_rank(incarnation - 1, 2**60)
    for node_id in node_ids:
        rank = repair_rank(incarnation, node_id, above)
        assert above < rank < worker_rank(incarnation, 0)
        above = rank
    assert repair_rank(incarnation, node_ids[0], worker_rank(incarnation, 0)) is None


CONDITIONS = st.sampled_from(("up", "up", "draining", *Failure))


@given(st.lists(CONDITIONS, min_size=1, max_size=5), st.lists(CONDITIONS, max_size=4), st.booleans())
def test_the_choice_settles_for_less_only_if_nothing_better_can_answer(heads, nodes, to_disk):
    conditions = {f"head{n}": each for n, each in enumerate(heads)} | {f"node{n}": each for n, each in enumerate(nodes)}
    choice = ReplicaChoice("local", to_disk, keeps_local=True, had_disk=False)
    choice.heads = [each for each in conditions if each.startswith("head")]
    choice.set_others([address for address, condition in conditions.items() if condition != "draining"])
    links = {}
    for _ in range(20):
        plan = choice.plan(0.0)
        for address in [each for each in links if each not in plan.wanted]:
            if links.pop(address).leaving:
                choice.on_failed(address, Failure.REFUSED, "it is draining", 0.0)
            else:
                choice.on_closed(address)
        for address in [each for each in plan.wanted if each not in links]:
            choice.on_dialled(address)
            if isinstance(condition := conditions.get(address, "up"), Failure):
                choice.on_failed(address, condition, "it fails", 0.0)
            else:
                links[address] = ReplicaHello(address.encode(), address, address in choice.heads, condition != "up")
                choice.on_hello(address, links[address])
    up = [address for address, condition in conditions.items() if condition == "up"]
    disks = len(heads) // 2 + 1 if to_disk else 0
    has_nodes = bool(up) or Failure.UNREACHABLE not in conditions.values()
    assert plan.enough == (heads.count("up") >= disks and has_nodes)
    if plan.enough:
        assert set(plan.wanted) <= {"local", *up} and len(plan.wanted) == max(1 + disks, 1 + bool(up))
        assert sum(each in choice.heads for each in plan.wanted) >= disks
    else:
        assert plan.shortfall
