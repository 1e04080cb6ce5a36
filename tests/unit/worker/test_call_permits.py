"""When an actor gives a permit, and how long it waits."""

from __future__ import annotations

from ftray.worker.actor_host.permit_queue import WAIT_MS, WAIT_TOTAL_MS, CallPermits, Load, Permit, Phase

IDLE = Load((), False, False)
FIRST = Permit(b"a", 1)
SECOND = Permit(b"b", 1)


def asked(*wanted):
    permits = CallPermits()
    for permit in wanted:
        permits.ask(permit)
    return permits


def test_one_caller_at_a_time_has_the_actor_to_itself():
    permits = asked(FIRST, SECOND)
    assert permits.advance(Load((b"call",), False, False), 1) is None
    assert permits.advance(Load((), True, False), 1) is None
    assert permits.advance(IDLE, 1) == FIRST
    assert [permits.on_retry_arrived(caller) for caller in (b"b", b"a", b"a")] == [False, True, False]
    permits.end(SECOND)
    assert permits.advance(IDLE, 1) is None
    permits.end(FIRST)
    assert permits.advance(IDLE, 1) == SECOND


def test_a_permit_lasts_while_the_actor_could_run_nothing_else():
    permits = asked(FIRST)
    permits.advance(IDLE, 0)
    permits.on_retry_arrived(b"a")
    permits.advance(Load((b"call",), False, True), 100 * WAIT_TOTAL_MS)
    assert permits.phase is Phase.RUNNING


def test_a_stuck_caller_loses_its_permit():
    permits = asked(FIRST, SECOND)
    assert [permits.advance(IDLE, elapsed_ms) for elapsed_ms in (0, WAIT_MS, 0)] == [FIRST, None, SECOND]


def test_an_endless_call_is_waited_for_once():
    permits = asked(FIRST, SECOND)
    polling = Load((b"poll",), False, False)
    assert permits.advance(polling, WAIT_MS) == FIRST
    permits.end(FIRST)
    assert permits.advance(polling, 0) == SECOND
