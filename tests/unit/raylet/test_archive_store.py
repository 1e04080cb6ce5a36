"""The limits and the contents of the heads' copies."""

from __future__ import annotations

import math
import random

import pytest

from ftray.base.wire.archive import FILE_BYTES_MAX, FILES_MAX, NODE_BYTES_MAX, Piece, Update
from ftray.base.wire.metrics import PACKED, Sample
from ftray.raylet.admin.archive_store import ArchiveStore, LogTails
from ftray.raylet.session.log_folder import chunk_of_copy, read_chunk

OUT = "worker-1.out"


def update(*pieces, times=(), now_s=0.0):
    return Update(now_s, b"".join(PACKED.pack(*Sample(each)) for each in times), len(times), list(pieces))


def lines(first, count):
    return b"".join(b"line %06d\n" % number for number in range(first, first + count))


def test_a_copy_equals_the_log_while_the_rate_suffices_also_across_reconnections():
    draw = random.Random(0)
    node = LogTails()
    head = ArchiveStore()
    written = {f"worker-{pid}.out": b"" for pid in range(5)}
    sent = {}
    for step in range(300):
        name = draw.choice([*written])
        data = lines(step * 100, draw.randrange(1, 20))
        node.append(name, data, len(written[name]), 0)
        written[name] += data
        pieces, complete = node.take(sent, 64 << 10)
        if draw.random() < 0.2 and step < 299:  # The update is lost with its link.
            sent = head.known("n").logs
        else:
            head.add("n", update(*pieces), 1.0)
        assert complete
    assert {name: head.log("n", name, True).data for name in head.names("n")} == written


def test_a_flood_is_skipped_with_a_note_and_does_not_hold_up_a_quiet_file():
    node = LogTails()
    head = ArchiveStore()
    sent = {}
    node.append(OUT, lines(0, 1), 0, 0)
    head.add("n", update(*node.take(sent, 4096)[0]), 1.0)
    node.append("worker-2.err", b"Traceback\n", 0, 0)
    node.append(OUT, lines(1, 99_999), 0, 0)
    pieces, _ = node.take(sent, 4096)
    head.add("n", update(*pieces), 2.0)
    assert sum(len(each.data) for each in pieces) <= 4096
    assert head.log("n", "worker-2.err", True).data == b"Traceback\n"
    copy = head.log("n", OUT, True)
    assert copy.data == lines(0, 1) + b"[ftray: 1195908 bytes were not copied]\n" + lines(99_660, 340)
    assert copy.end == 1_200_000


def test_files_that_do_not_fit_a_tick_follow_later():
    node = LogTails()
    sent = {}
    names = []
    for pid in range(10):
        node.append(f"worker-{pid}.out", lines(0, 100), 0, 0)
    for _ in range(4):
        pieces, complete = node.take(sent, 4096)
        names += [each.name for each in pieces]
    assert complete and names == [*node.files]


def test_a_node_stays_within_its_limits_and_keeps_short_files():
    node = LogTails()
    node.append("worker-0.err", b"Traceback\n", 0, 0)
    for pid in range(20):
        node.append(f"worker-{pid}.out", "é".encode() * FILE_BYTES_MAX + b"\n", 0, 0)
        assert node.size_bytes <= NODE_BYTES_MAX
    assert len(node.files) == 21 and all(len(x.data) <= FILE_BYTES_MAX and x.data.decode() for x in node.files.values())
    for pid in range(FILES_MAX):
        node.append(f"worker-{pid + 100}.out", b"x\n", 0, 0)
    assert len(node.files) == FILES_MAX and "worker-0.err" not in node.files


def test_a_full_archive_shrinks_its_largest_nodes_and_forgets_the_first_dead():
    head = ArchiveStore(size_bytes_max=500_000, dead_max=2)
    head.add("quiet", update(Piece(OUT, 0, b"hello\n"), times=range(10)), 1.0)
    for number in range(20):
        head.add(f"n{number}", update(Piece(OUT, 0, lines(0, 20_000)), times=range(720)), 1.0)
        assert head.size_bytes <= 500_000
    assert head.log("quiet", OUT, True).data == b"hello\n"
    assert all(head.log(f"n{number}", OUT, True).data.endswith(lines(19_900, 100)) for number in range(20))
    for node_id in ("n0", "n1", "n2"):
        head.on_death(node_id)
    assert [bool(head.names(node_id)) for node_id in ("n0", "n1", "n2")] == [False, True, True]


@pytest.mark.parametrize("name", ["../token", "/etc/passwd", "worker-1.out\n", "<b>.log", "", "worker-1.out.1"])
def test_an_update_with_another_name_changes_nothing(name):
    head = ArchiveStore()
    with pytest.raises(ValueError, match="not a log"):
        head.add("n", update(Piece(OUT, 0, b"x"), Piece(name, 0, b"x")), 1.0)
    assert not head.size_bytes and not head.names("n")


@pytest.mark.parametrize("invalid", [Update(0, b"123", 1, []), update(times=[math.nan]), update(times=range(721))])
def test_invalid_samples_are_refused(invalid):
    with pytest.raises(ValueError, match="its samples"):
        ArchiveStore().add("n", invalid, 1.0)


def test_samples_are_selected_by_their_age_whatever_the_node_s_clock():
    head = ArchiveStore()
    head.add("n", update(times=range(1000, 1050, 5), now_s=1046), now_s=46)
    copy = head.samples("n", 30, 2, now_s=50)
    assert ([each[0] for each in PACKED.iter_unpack(copy.samples)], copy.age_s) == ([1025, 1035, 1045], 5)
    assert head.samples("n", 4, 1, now_s=50) is None


def test_a_reader_of_the_file_continues_in_the_copy(tmp_path):
    (tmp_path / OUT).write_bytes(lines(0, 100))
    cursor = read_chunk(str(tmp_path), OUT).cursor
    chunk = chunk_of_copy(lines(50, 60), 1320, 1.0, None, 0, cursor)
    assert chunk.data == lines(100, 10)
    assert not chunk_of_copy(lines(50, 60), 1320, 1.0, None, 0, chunk.cursor).data
    assert not chunk_of_copy(lines(550, 60), 1320, 1.0, None, 0, cursor).data, "the file had been rotated"
    assert chunk_of_copy(lines(105, 5), 1320, 1.0, None, 0, cursor).skipped
    for count in (0, 2, 1000):
        tail = chunk_of_copy(lines(0, 100), 1200, 1.0, count, 0, None)
        assert tail.data == read_chunk(str(tmp_path), OUT, count).data
