"""What conditions come to for two members, and how processes read them (ftray/chaos/conditions.py, board.py)."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import pytest

from ftray.chaos.board import Board, Reader
from ftray.chaos.conditions import CLEAR, Condition, Conditions

ONE = "node 1"
TWO = "node 2"
THREE = "head 0"
NOBODY = ""


@pytest.mark.parametrize(
    ("condition", "cut"),
    [
        (Condition("cut", ONE), {(ONE, TWO), (TWO, ONE), (ONE, THREE), (THREE, ONE), (ONE, NOBODY), (NOBODY, ONE)}),
        (Condition("cut", ONE, arriving=False), {(ONE, TWO), (ONE, THREE), (ONE, NOBODY)}),
        (Condition("cut", ONE, leaving=False), {(TWO, ONE), (THREE, ONE), (NOBODY, ONE)}),
        (Condition("cut", ONE, TWO), {(ONE, TWO), (TWO, ONE)}),
        (Condition("late", ONE), set()),
    ],
)
def test_who_is_cut_off_from_whom(condition: Condition, cut: set[tuple[str, str]]) -> None:
    members = (ONE, TWO, THREE, NOBODY)
    conditions = Conditions([condition])
    found = {(a, b) for a in members for b in members if conditions.path(a, b).cut}
    assert found == cut


def test_delays_add_up() -> None:
    conditions = Conditions([Condition("late", ONE, amount=20), Condition("late", TWO, amount=5)])
    assert conditions.path(ONE, TWO).delay_ms == 25
    assert conditions.path(ONE, ONE) is CLEAR is conditions.path(THREE, NOBODY)


def test_what_is_wrong_with_a_member_itself() -> None:
    conditions = Conditions([Condition("full-disk", ONE)])
    assert conditions.holds("full-disk", ONE)
    assert not conditions.holds("full-disk", TWO) and not conditions.holds("short-memory", ONE)
    assert conditions.path(ONE, TWO) is CLEAR


def test_a_reader_sees_each_change_of_the_board(tmp_path: Path) -> None:
    board = Board(str(tmp_path))
    reader = Reader(str(tmp_path))
    assert not reader.conditions()
    board.hold("a", [Condition("cut", ONE)])
    board.hold("b", [Condition("full-disk", TWO)])
    assert reader.conditions().path(ONE, TWO).cut and reader.conditions().holds("full-disk", TWO)
    board.hold("a", [])
    assert not reader.conditions().path(ONE, TWO).cut and reader.conditions().holds("full-disk", TWO)
    board.clear()
    assert not reader.conditions()


def test_the_newest_owner_of_an_address_counts(tmp_path: Path) -> None:
    Board(str(tmp_path))
    reader = Reader(str(tmp_path))
    other = Reader(str(tmp_path))
    first = ("10.0.0.1", 5)
    second = ("10.0.0.2", 5)
    assert reader.member_at(first) == ""
    other.register(first, ONE)
    other.register(second, THREE)
    assert (reader.member_at(first), reader.member_at(second), reader.member_at(("10.0.0.1", 6))) == (ONE, THREE, "")
    other.register(first, TWO)
    assert reader.member_at(first) == TWO


def test_a_new_process_finds_an_address_without_loading_those_of_the_whole_run(tmp_path: Path) -> None:
    Board(str(tmp_path))
    earlier = Reader(str(tmp_path))
    members = {(host, port): f"node {host}/{port}" for host in ("10.0.0.1", "110.0.0.1") for port in range(5000)}
    for address, member in members.items():
        earlier.register(address, member)
    tracemalloc.start()
    try:
        assert Reader(str(tmp_path)).member_at(("10.0.0.1", 0)) == members["10.0.0.1", 0]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 100_000
    assert all(earlier.member_at(address) == member for address, member in members.items())


def test_a_half_written_address_does_not_count(tmp_path: Path) -> None:
    Board(str(tmp_path))
    reader = Reader(str(tmp_path))
    address = ("10.0.0.1", 5)
    reader.register(address, ONE)
    reader.register(address, TWO)
    (shard,) = tmp_path.glob("board-ports-*")
    shard.write_bytes(shard.read_bytes()[:-2])
    assert reader.member_at(address) == ONE
