"""Finds the borrowers of a crashed owner, by asking every process of the cluster to register with its successor.

Role: pure. The successor's node asks all nodes (`BorrowerPolls`), and each asks its own processes
(`LocalBorrowerPolls`).

Rules
- A borrower may itself be between two processes. So a node answers only when its pending successors have started and
  answered, and no borrower poll ends while a death is undecided. A node is asked again if a successor moves to it.
  Nothing else repeats a question, so a borrower poll ends although nodes and owners keep failing.
- An answer counts for all earlier questions too.
- A silent process or node delays the freeing of objects. Only one of the owner's job also delays readers, since it may
  have the value of a small put (`batches.py`). After `PROGRESS_MS`, a node reports the jobs that it still waits for.
- Each node also reports the owner's objects in its store. The successor frees those that were never shared.

Rejected: recording who borrows (a write before each first borrow, and references in flight would still be missed); a
deadline (a stopped borrower would lose its objects).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from msgspec import Struct

from ftray.base.wire.owner_messages import BorrowerPoll, BorrowerPollAnswer, BorrowerPollProgress, BorrowersKnown
from ftray.features.succession.logic.effects import After, Connect, Emit, NodeView, ReportObjects, Send, ToProcess
from ftray.features.succession.logic.owners import Owners
from ftray.features.succession.logic.phases import step

PROGRESS_MS = 1_000.0


class BorrowerPollPhase(enum.Enum):
    ASKING = enum.auto()
    JOB_ANSWERED = enum.auto()
    ENDED = enum.auto()


ASKING, JOB_ANSWERED, ENDED = BorrowerPollPhase
TRANSITIONS: Final[dict[BorrowerPollPhase, dict[BorrowerPollPhase, str]]] = {
    ASKING: {JOB_ANSWERED: "only other jobs are silent", ENDED: "all have answered"},
    JOB_ANSWERED: {ENDED: "all have answered"},
    ENDED: {},
}


class Poll(Struct):
    """The borrower poll of one successor."""

    job_id: bytes
    endpoint: str
    generation: int
    phase: BorrowerPollPhase = ASKING
    nodes: dict[bytes, int] = {}
    """The nodes that owe an answer -> the first question whose answer counts."""
    job_nodes: set[bytes] = set()
    """The nodes on which processes of the owner's job may be silent."""
    new_hosts: set[tuple[bytes, bytes]] = set()
    """The nodes that have named new hosts in their answers, with each host. Two nodes may name each other."""


class BorrowerPolls:
    """The borrower polls of this node's successors. `undecided` is a live view of the deaths whose claims are
    unread."""

    def __init__(
        self,
        view: NodeView,
        emit: Emit,
        owners: Owners,
        undecided: Collection[bytes],
        ask_own: Callable[[BorrowerPoll], None],
    ) -> None:
        self._view = view
        self._emit = emit
        self._owners = owners
        self._undecided = undecided
        self._ask_own = ask_own
        self.polls: dict[bytes, Poll] = {}
        self._number = 0
        self._unasked: dict[bytes, None] = {}

    def awaited(self) -> list[bytes]:
        return [node_id for poll in self.polls.values() for node_id in poll.nodes]

    def begin(self, worker_id: bytes, poll: Poll) -> None:
        self.polls[worker_id] = poll
        self._await_all(poll)
        poll.job_nodes = set(poll.nodes)

    def on_process_gone(self, worker_id: bytes) -> None:
        self.polls.pop(worker_id, None)

    def on_moved(self, node_id: bytes) -> None:
        """A successor has come to that node, which may have answered before."""
        for poll in self.polls.values():
            self._await(poll, (node_id,))

    def on_node_death(self, node_id: bytes) -> None:
        for poll in self.polls.values():
            poll.job_nodes.discard(node_id)
            poll.nodes.pop(node_id, None)
        self._end_complete()

    def on_decided(self, new_host: bytes, is_alive: bool) -> None:
        """`new_host` takes over a dead node's owners, if any node does."""
        if new_host and is_alive:
            self.on_moved(new_host)
        elif new_host:  # it is dead too, and its own new host is not known here
            for poll in self.polls.values():
                self._await_all(poll)
        self._end_complete()

    def _await_all(self, poll: Poll) -> None:
        """A node may announce a successor before this one has learned that it has joined."""
        self._await(poll, (self._view.node_id, *self._view.peers(), *self._owners.nodes()))

    def _await(self, poll: Poll, nodes: Iterable[bytes]) -> None:
        if not self._unasked:  # one question serves all successors that start together
            self._emit(After(0, self._ask_all))
        for node_id in nodes:
            poll.nodes[node_id] = self._number + 1
            self._unasked[node_id] = None

    def _ask_all(self) -> None:
        self._number += 1
        nodes, self._unasked = self._unasked, {}
        for node_id in nodes:
            self.ask(node_id)

    def ask(self, node_id: bytes) -> None:
        """Asks a node that owes an answer. Call it when either link with that node has opened."""
        if not any(node_id in poll.nodes for poll in self.polls.values()):
            return
        owners = {x: (poll.endpoint, poll.generation) for x, poll in self.polls.items()}
        question = BorrowerPoll(self._number, owners)
        if node_id == self._view.node_id:
            self._ask_own(question)
        else:
            self._emit(Connect(node_id))
            if self._view.knows_us(node_id):
                self._emit(Send(node_id, question))

    def on_answer(self, node_id: bytes, message: BorrowerPollAnswer | BorrowerPollProgress) -> None:
        for poll in self.polls.values():
            if node_id in poll.nodes and poll.nodes[node_id] <= message.number:
                if isinstance(message, BorrowerPollAnswer):
                    del poll.nodes[node_id]
                    self._await_new_hosts(poll, node_id, message.new_hosts)
                if isinstance(message, BorrowerPollAnswer) or poll.job_id not in message.silent_jobs:
                    poll.job_nodes.discard(node_id)
        self._end_complete()

    def _await_new_hosts(self, poll: Poll, node_id: bytes, new_hosts: Iterable[bytes]) -> None:
        for new_host in new_hosts:
            if new_host in self._view.peers() and (node_id, new_host) not in poll.new_hosts:
                poll.new_hosts.add((node_id, new_host))
                self._await(poll, (new_host,))

    def _end_complete(self) -> None:
        for worker_id, poll in list(self.polls.items()):
            if not poll.nodes and not self._undecided:
                step(TRANSITIONS, self.polls.pop(worker_id).phase, ENDED)
                self._emit(ToProcess(worker_id, BorrowersKnown()))
            elif not poll.job_nodes and poll.phase is ASKING:
                poll.phase = step(TRANSITIONS, poll.phase, JOB_ANSWERED)
                self._emit(ToProcess(worker_id, BorrowersKnown(only_in_job=True)))


class Question(Struct):
    """A node's question, while this node's processes are asked."""

    requester: bytes
    asked: BorrowerPoll
    passed_on: BorrowerPoll
    silent: dict[bytes, bytes]
    """The processes that have not answered, and their jobs."""
    reported: set[bytes] | None = None
    """The silent jobs as the requester knows them. None before `PROGRESS_MS`."""


class LocalBorrowerPolls:
    """Asks this node's processes. `answer(requester, message)` replies to a node, which may be this one."""

    def __init__(
        self,
        view: NodeView,
        emit: Emit,
        owners: Owners,
        undecided: Collection[bytes],
        answer: Callable[[bytes, BorrowerPollAnswer | BorrowerPollProgress], None],
    ) -> None:
        self._view = view
        self._emit = emit
        self._owners = owners
        self._undecided = undecided
        self._answer = answer
        self.questions: dict[int, Question] = {}
        self._number = 0

    def on_question(self, requester: bytes, message: BorrowerPoll) -> None:
        """Keeps the requester's oldest question, so that new ones cannot starve it, and its newest."""
        for number in [x for x, each in self.questions.items() if each.requester == requester][1:]:
            del self.questions[number]
        self._number += 1
        question = self.questions[self._number] = Question(
            requester, message, BorrowerPoll(self._number, message.owners), {}
        )
        for worker_id, job_id in self._view.processes().items():
            if not self._owners.is_pending(worker_id):  # else its successor is asked
                self._ask(question, worker_id, job_id)
        self._emit(After(PROGRESS_MS, partial(self._report, self._number)))

    def on_successor_ready(self, worker_id: bytes, job_id: bytes) -> None:
        for question in self.questions.values():
            self._ask(question, worker_id, job_id)

    def _ask(self, question: Question, worker_id: bytes, job_id: bytes) -> None:
        question.silent[worker_id] = job_id
        self._emit(ToProcess(worker_id, question.passed_on))

    def on_process_answer(self, worker_id: bytes, message: BorrowerPollAnswer) -> None:
        if (question := self.questions.get(message.number)) is not None:
            question.silent.pop(worker_id, None)

    def on_process_gone(self, worker_id: bytes) -> None:
        for question in self.questions.values():
            question.silent.pop(worker_id, None)

    def on_node_death(self, node_id: bytes) -> None:
        self.questions = {x: each for x, each in self.questions.items() if each.requester != node_id}

    def _report(self, number: int) -> None:
        if (question := self.questions.get(number)) is not None:
            question.reported = set(question.silent.values())
            self._answer(
                question.requester, BorrowerPollProgress(question.asked.number, tuple(sorted(question.reported)))
            )

    def review(self) -> None:
        """Answers what can be answered. Call it after each event."""
        is_settled = not self._undecided and not self._owners.pending()
        for number, question in list(self.questions.items()):
            if is_settled and not question.silent:
                del self.questions[number]
                self._emit(ReportObjects(question.asked.owners.keys()))
                self._answer(
                    question.requester, BorrowerPollAnswer(question.asked.number, tuple(sorted(self._owners.new_hosts)))
                )
            elif question.reported and question.reported != set(question.silent.values()):
                self._report(number)
