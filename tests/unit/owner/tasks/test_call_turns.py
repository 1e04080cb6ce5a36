"""When an actor gives a turn, and how long it waits."""

from __future__ import annotations

from ftray.owner.tasks.call_turns import WAIT_MS, WAIT_TOTAL_MS, CallTurns, Load, Phase, Turn

IDLE = Load((), False, False)
FIRST = Turn(b"a", 1)
SECOND = Turn(b"b", 1)


def asked(*wanted):
    turns = CallTurns()
    for turn in wanted:
        turns.ask(turn)
    return turns


def test_one_caller_at_a_time_has_the_actor_to_itself():
    turns = asked(FIRST, SECOND)
    assert turns.advance(Load((b"call",), False, False), 1) is None
    assert turns.advance(Load((), True, False), 1) is None
    assert turns.advance(IDLE, 1) == FIRST
    assert [turns.on_retry_arrived(caller) for caller in (b"b", b"a", b"a")] == [False, True, False]
    turns.end(SECOND)
    assert turns.advance(IDLE, 1) is None
    turns.end(FIRST)
    assert turns.advance(IDLE, 1) == SECOND


def test_a_turn_lasts_while_the_actor_could_run_nothing_else():
    turns = asked(FIRST)
    turns.advance(IDLE, 0)
    turns.on_retry_arrived(b"a")
    turns.advance(Load((b"call",), False, True), 100 * WAIT_TOTAL_MS)
    assert turns.phase is Phase.RUNNING


def test_a_stuck_caller_loses_its_turn():
    turns = asked(FIRST, SECOND)
    assert [turns.advance(IDLE, elapsed_ms) for elapsed_ms in (0, WAIT_MS, 0)] == [FIRST, None, SECOND]


def test_an_endless_call_is_waited_for_once():
    turns = asked(FIRST, SECOND)
    polling = Load((b"poll",), False, False)
    assert turns.advance(polling, WAIT_MS) == FIRST
    turns.end(FIRST)
    assert turns.advance(polling, 0) == SECOND
