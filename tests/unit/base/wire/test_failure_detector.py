"""Failure detection for peer processes, and the messages resent on a new connection."""

from __future__ import annotations

from ftray.base.wire.failure_detector import (
    DEAD_MAX,
    REFUSALS_MAX,
    Died,
    FailureDetector,
    ProcessStatus,
    QueryNode,
    RetryConnection,
    WatchGcs,
    pause_ms,
)
from ftray.owner.references.outbox import ASK_EVERY, Outbox

A = b"a" * 16
NODE = b"n" * 16
AT = "unix:/a"


def test_a_lost_connection_is_no_death() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer")
    assert lives.take_effects() == [QueryNode(A, AT)]
    lives.lost(A, AT, "no descriptors")
    assert lives.take_effects() == []  # its node has been asked
    lives.on_node_status(A, ProcessStatus.HERE)
    assert lives.take_effects() == [RetryConnection(A)]
    for _ in range(1_000):  # stopped, or its queue is full: however long that takes
        lives.lost(A, AT, "it does not answer")
    assert set(lives.take_effects()) == {RetryConnection(A)} and not lives.dead


def test_a_lost_connection_is_retried_even_if_another_opens_before_the_node_answers() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer")
    lives.found(A)
    lives.on_node_status(A, ProcessStatus.HERE)
    assert lives.take_effects() == [QueryNode(A, AT), RetryConnection(A)]


def test_the_successors_node_is_asked_in_place_of_one_that_has_ended() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer")
    for _ in range(2):
        lives.moved(A, "unix:/heir")
    assert lives.take_effects() == [QueryNode(A, AT), QueryNode(A, "unix:/heir")]


def test_the_nodes_report_of_a_death_is_final() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer")
    lives.take_effects()
    lives.on_node_status(A, ProcessStatus.HERE)
    lives.on_node_status(A, ProcessStatus.GONE, "killed")  # it reports again when that changes
    lives.on_node_status(A, ProcessStatus.GONE, "killed")
    assert lives.take_effects() == [RetryConnection(A), Died(A, AT, "killed")]
    lives.lost(A, AT, "refused", refused=True)
    assert lives.take_effects() == [] and lives.dead == {A: "killed"}


def test_of_a_process_elsewhere_the_control_service_knows() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer", node_id=NODE)
    lives.on_node_status(A, ProcessStatus.UNKNOWN)
    assert lives.take_effects() == [QueryNode(A, AT), RetryConnection(A), WatchGcs(A, NODE)]
    lives.lost(A, AT, "no answer")
    assert lives.take_effects() == [RetryConnection(A)]
    lives.on_gcs_death(A, "its node died")
    assert lives.take_effects() == [Died(A, AT, "its node died")]


def refuse(lives: FailureDetector, count: int = 1) -> None:
    for _ in range(count):
        lives.lost(A, AT, "refused", refused=True)


def test_an_unknown_process_that_refuses_connections_is_dead() -> None:
    lives = FailureDetector()
    refuse(lives)
    lives.on_node_status(A, ProcessStatus.UNKNOWN)
    assert lives.take_effects() == [QueryNode(A, AT), Died(A, AT, "its process is gone (refused)")]


def test_the_node_is_asked_again_if_it_did_not_know_the_process_before_the_refusal() -> None:
    for word, is_dead in ((ProcessStatus.UNKNOWN, True), (ProcessStatus.HERE, False)):
        lives = FailureDetector()
        lives.lost(A, AT, "closed by the peer")
        lives.on_node_status(A, ProcessStatus.UNKNOWN)
        lives.take_effects()
        refuse(lives, 2)
        assert lives.take_effects() == [QueryNode(A, AT)]
        lives.on_node_status(A, word)
        assert (A in lives.dead) == is_dead


def test_a_process_that_is_there_and_takes_no_connections_is_given_up_at_last() -> None:
    lives = FailureDetector()
    refuse(lives)
    lives.on_node_status(A, ProcessStatus.HERE)
    refuse(lives, REFUSALS_MAX - 1)
    assert lives.take_effects()[-1] == QueryNode(A, AT)
    refuse(lives, 5)
    lives.on_node_status(A, ProcessStatus.HERE)
    assert not lives.dead  # It may be a successor that has just begun to listen.
    refuse(lives)
    assert "no longer accepts connections" in lives.dead[A]


def test_refusals_do_not_count_while_a_successor_is_pending() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "closed by the peer")
    lives.on_node_status(A, ProcessStatus.HERE)
    for _ in range(3 * REFUSALS_MAX):
        refuse(lives)
        if QueryNode(A, AT) in lives.take_effects():
            lives.on_node_status(A, ProcessStatus.HERE, is_running=False)
    assert not lives.dead


def test_a_connection_ends_all_doubt() -> None:
    lives = FailureDetector()
    lives.lost(A, AT, "refused", refused=True)
    lives.found(A)
    lives.on_node_status(A, ProcessStatus.UNKNOWN)  # an answer that comes late
    assert lives.take_effects() == [QueryNode(A, AT), RetryConnection(A)] and not lives.dead


def test_not_all_deaths_are_remembered_for_ever() -> None:
    lives = FailureDetector()
    for number in range(DEAD_MAX + 10):
        lives.on_node_status(number.to_bytes(16), ProcessStatus.GONE)
    assert len(lives.dead) == DEAD_MAX and (DEAD_MAX + 9).to_bytes(16) in lives.dead


def test_pauses_grow() -> None:
    pauses = [pause_ms(tries) for tries in range(1, 9)]
    assert pauses == [5, 10, 20, 40, 80, 160, 200, 200]


def test_messages_that_a_reply_acknowledges_are_not_resent() -> None:
    outbox: Outbox[str] = Outbox()
    outbox.add("a")
    outbox.asked()
    outbox.add("b")
    outbox.asked()
    outbox.add("c")
    assert outbox.to_resend() == ["a", "b", "c"]  # the requests are resent
    outbox.asked()
    outbox.add("d")
    outbox.answered()
    assert outbox.to_resend() == ["d"]
    outbox.answered()  # to a question that was not asked on this connection
    assert outbox.to_resend() == ["d"]


def test_a_request_is_due_after_many_unacknowledged_messages() -> None:
    outbox: Outbox[int] = Outbox()
    due = [outbox.add(number) for number in range(ASK_EVERY)]
    assert due == [False] * (ASK_EVERY - 1) + [True]
    outbox.asked()
    assert not outbox.add(ASK_EVERY)
    outbox.answered()
    assert outbox.to_resend() == [ASK_EVERY]
