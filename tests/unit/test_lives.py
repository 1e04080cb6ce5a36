"""Failure detection for peer processes, and the messages resent on a new connection."""

from __future__ import annotations

from ftray.ownership.failure_detector import (
    DEAD_MAX,
    REFUSALS_MAX,
    AskNode,
    AskService,
    Died,
    Lives,
    TryAgain,
    Word,
    pause_ms,
)
from ftray.ownership.outbox import ASK_EVERY, Outbox

A, NODE, AT = b"a" * 16, b"n" * 16, "unix:/a"


def test_a_lost_connection_is_no_death() -> None:
    lives = Lives()
    lives.lost(A, AT, "closed by the peer")
    assert lives.take_effects() == [AskNode(A, AT)]
    lives.lost(A, AT, "no descriptors")
    assert lives.take_effects() == []  # its node has been asked
    lives.node_says(A, Word.HERE)
    assert lives.take_effects() == [TryAgain(A)]
    for _ in range(1_000):  # stopped, or its queue is full: however long that takes
        lives.lost(A, AT, "it does not answer")
    assert set(lives.take_effects()) == {TryAgain(A)} and not lives.dead


def test_a_lost_connection_is_retried_even_if_another_opens_before_the_node_answers() -> None:
    lives = Lives()
    lives.lost(A, AT, "closed by the peer")
    lives.found(A)
    lives.node_says(A, Word.HERE)
    assert lives.take_effects() == [AskNode(A, AT), TryAgain(A)]


def test_the_successors_node_is_asked_in_place_of_one_that_has_ended() -> None:
    lives = Lives()
    lives.lost(A, AT, "closed by the peer")
    for _ in range(2):
        lives.moved(A, "unix:/heir")
    assert lives.take_effects() == [AskNode(A, AT), AskNode(A, "unix:/heir")]


def test_the_nodes_report_of_a_death_is_final() -> None:
    lives = Lives()
    lives.lost(A, AT, "closed by the peer")
    lives.take_effects()
    lives.node_says(A, Word.HERE)
    lives.node_says(A, Word.GONE, "killed")  # it reports again when that changes
    lives.node_says(A, Word.GONE, "killed")
    assert lives.take_effects() == [TryAgain(A), Died(A, AT, "killed")]
    lives.lost(A, AT, "refused", refused=True)
    assert lives.take_effects() == [] and lives.dead == {A: "killed"}


def test_of_a_process_elsewhere_the_control_service_knows() -> None:
    lives = Lives()
    lives.lost(A, AT, "closed by the peer", node_id=NODE)
    lives.node_says(A, Word.UNKNOWN)
    assert lives.take_effects() == [AskNode(A, AT), TryAgain(A), AskService(A, NODE)]
    lives.lost(A, AT, "no answer")
    assert lives.take_effects() == [TryAgain(A)]
    lives.service_says(A, "its node died")
    assert lives.take_effects() == [Died(A, AT, "its node died")]


def test_an_unknown_process_that_refuses_connections_is_dead() -> None:
    for first in (True, False):
        lives = Lives()
        lives.lost(A, AT, "refused", refused=first)
        lives.node_says(A, Word.UNKNOWN)
        lives.lost(A, AT, "refused", refused=True)
        assert lives.take_effects()[-1] == Died(A, AT, "its process is gone (refused)")


def test_a_process_that_is_there_and_takes_no_connections_is_given_up_at_last() -> None:
    lives = Lives()
    lives.lost(A, AT, "refused", refused=True)
    lives.node_says(A, Word.HERE)
    for _ in range(REFUSALS_MAX - 1):
        lives.lost(A, AT, "refused", refused=True)
    assert not lives.dead
    lives.lost(A, AT, "refused", refused=True)
    assert "no longer accepts connections" in lives.dead[A]


def test_a_connection_ends_all_doubt() -> None:
    lives = Lives()
    lives.lost(A, AT, "refused", refused=True)
    lives.found(A)
    lives.node_says(A, Word.UNKNOWN)  # an answer that comes late
    assert lives.take_effects() == [AskNode(A, AT), TryAgain(A)] and not lives.dead


def test_not_all_deaths_are_remembered_for_ever() -> None:
    lives = Lives()
    for number in range(DEAD_MAX + 10):
        lives.node_says(number.to_bytes(16), Word.GONE)
    assert len(lives.dead) == DEAD_MAX and (DEAD_MAX + 9).to_bytes(16) in lives.dead


def test_pauses_grow() -> None:
    pauses = [pause_ms(tries) for tries in range(1, 9)]
    assert pauses == [5, 10, 20, 40, 80, 160, 200, 200]


def test_messages_that_a_reply_acknowledges_are_not_resent() -> None:
    outbox: Outbox[str] = Outbox()
    outbox.tell("a")
    outbox.asked()
    outbox.tell("b")
    outbox.asked()
    outbox.tell("c")
    assert outbox.again() == ["a", "b", "c"]  # the requests are resent
    outbox.asked()
    outbox.tell("d")
    outbox.answered()
    assert outbox.again() == ["d"]
    outbox.answered()  # to a question that was not asked on this connection
    assert outbox.again() == ["d"]


def test_a_request_is_due_after_many_unacknowledged_messages() -> None:
    outbox: Outbox[int] = Outbox()
    due = [outbox.tell(number) for number in range(ASK_EVERY)]
    assert due == [False] * (ASK_EVERY - 1) + [True]
    outbox.asked()
    assert not outbox.tell(ASK_EVERY)
    outbox.answered()
    assert outbox.again() == [ASK_EVERY]
