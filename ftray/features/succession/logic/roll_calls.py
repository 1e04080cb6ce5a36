"""Finds the borrowers of a crashed owner, by asking every process of the cluster to register with its successor.

Role: pure. The successor's node asks all nodes (`RollCalls`), and each asks its own processes (`LocalRollCalls`).

Rules
- A borrower may itself be between two processes. So a node answers only when its pending successors have started and
  answered, and no roll call ends while a death is undecided. A node is asked again if a successor moves to it. Nothing
  else repeats a question, so a roll call ends although nodes and owners keep failing.
- An answer counts for all earlier questions too.
- A silent process or node delays the freeing of objects. Only one of the owner's job also delays readers, since it may
  have the value of a small put (`batches.py`). After `PROGRESS_MS`, a node reports the jobs that it still waits for.
- Each node also reports the owner's objects in its store. The successor frees those that never escaped.

Rejected: recording who borrows (a write before each first borrow, and references in flight would still be missed); a
deadline (a stopped borrower would lose its objects).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from msgspec import Struct

from ftray.base.wire.owner_messages import BorrowersKnown, RollCall, RollCallAnswer, RollCallProgress
from ftray.features.succession.logic.effects import After, Connect, Emit, NodeView, ReportObjects, Send, ToProcess
from ftray.features.succession.logic.owners import Owners
from ftray.features.succession.logic.phases import step

PROGRESS_MS = 1_000.0


class RollCallPhase(enum.Enum):
    ASKING = enum.auto()
    JOB_ANSWERED = enum.auto()
    ENDED = enum.auto()


ASKING, JOB_ANSWERED, ENDED = RollCallPhase
TRANSITIONS: Final[dict[RollCallPhase, dict[RollCallPhase, str]]] = {
    ASKING: {JOB_ANSWERED: "only other jobs are silent", ENDED: "all have answered"},
    JOB_ANSWERED: {ENDED: "all have answered"},
    ENDED: {},
}


class Call(Struct):
    """The roll call of one successor."""

    job_id: bytes
    endpoint: str
    generation: int
    phase: RollCallPhase = ASKING
    nodes: dict[bytes, int] = {}
    """The nodes that owe an answer -> the first question whose answer counts."""
    job_nodes: set[bytes] = set()
    """The nodes on which processes of the owner's job may be silent."""
    heirs: set[tuple[bytes, bytes]] = set()
    """The nodes that have named heirs in their answers, with each heir. Two nodes may name each other."""


class RollCalls:
    """The roll calls of this node's successors. `undecided` is a live view of the deaths whose claims are unread."""

    def __init__(
        self,
        view: NodeView,
        emit: Emit,
        owners: Owners,
        undecided: Collection[bytes],
        ask_own: Callable[[RollCall], None],
    ) -> None:
        self._view = view
        self._emit = emit
        self._owners = owners
        self._undecided = undecided
        self._ask_own = ask_own
        self.calls: dict[bytes, Call] = {}
        self._number = 0
        self._unasked: dict[bytes, None] = {}

    def awaited(self) -> list[bytes]:
        return [node_id for call in self.calls.values() for node_id in call.nodes]

    def begin(self, worker_id: bytes, call: Call) -> None:
        self.calls[worker_id] = call
        self._await_all(call)
        call.job_nodes = set(call.nodes)

    def on_process_gone(self, worker_id: bytes) -> None:
        self.calls.pop(worker_id, None)

    def on_moved(self, node_id: bytes) -> None:
        """A successor has come to that node, which may have answered before."""
        for call in self.calls.values():
            self._await(call, (node_id,))

    def on_node_death(self, node_id: bytes) -> None:
        for call in self.calls.values():
            call.job_nodes.discard(node_id)
            call.nodes.pop(node_id, None)
        self._end_complete()

    def on_decided(self, heir: bytes, is_alive: bool) -> None:
        """`heir` takes over a dead node's owners, if any node does."""
        if heir and is_alive:
            self.on_moved(heir)
        elif heir:  # it is dead too, and its own heir is not known here
            for call in self.calls.values():
                self._await_all(call)
        self._end_complete()

    def _await_all(self, call: Call) -> None:
        """A node may announce a successor before this one has learned that it has joined."""
        self._await(call, (self._view.node_id, *self._view.peers(), *self._owners.nodes()))

    def _await(self, call: Call, nodes: Iterable[bytes]) -> None:
        if not self._unasked:  # one question serves all successors that start together
            self._emit(After(0, self._ask_all))
        for node_id in nodes:
            call.nodes[node_id] = self._number + 1
            self._unasked[node_id] = None

    def _ask_all(self) -> None:
        self._number += 1
        nodes, self._unasked = self._unasked, {}
        for node_id in nodes:
            self.ask(node_id)

    def ask(self, node_id: bytes) -> None:
        """Asks a node that owes an answer. Call it when either link with that node has opened."""
        if not any(node_id in call.nodes for call in self.calls.values()):
            return
        owners = {x: (call.endpoint, call.generation) for x, call in self.calls.items()}
        question = RollCall(self._number, owners)
        if node_id == self._view.node_id:
            self._ask_own(question)
        else:
            self._emit(Connect(node_id))
            if self._view.knows_us(node_id):
                self._emit(Send(node_id, question))

    def on_answer(self, node_id: bytes, message: RollCallAnswer | RollCallProgress) -> None:
        for call in self.calls.values():
            if node_id in call.nodes and call.nodes[node_id] <= message.number:
                if isinstance(message, RollCallAnswer):
                    del call.nodes[node_id]
                    self._await_heirs(call, node_id, message.heirs)
                if isinstance(message, RollCallAnswer) or call.job_id not in message.silent_jobs:
                    call.job_nodes.discard(node_id)
        self._end_complete()

    def _await_heirs(self, call: Call, node_id: bytes, heirs: Iterable[bytes]) -> None:
        for heir in heirs:
            if heir in self._view.peers() and (node_id, heir) not in call.heirs:
                call.heirs.add((node_id, heir))
                self._await(call, (heir,))

    def _end_complete(self) -> None:
        for worker_id, call in list(self.calls.items()):
            if not call.nodes and not self._undecided:
                step(TRANSITIONS, self.calls.pop(worker_id).phase, ENDED)
                self._emit(ToProcess(worker_id, BorrowersKnown()))
            elif not call.job_nodes and call.phase is ASKING:
                call.phase = step(TRANSITIONS, call.phase, JOB_ANSWERED)
                self._emit(ToProcess(worker_id, BorrowersKnown(only_in_job=True)))


class Question(Struct):
    """A node's question, while this node's processes are asked."""

    caller: bytes
    asked: RollCall
    passed_on: RollCall
    silent: dict[bytes, bytes]
    """The processes that have not answered, and their jobs."""
    reported: set[bytes] | None = None
    """The silent jobs as the caller knows them. None before `PROGRESS_MS`."""


class LocalRollCalls:
    """Asks this node's processes. `answer(caller, message)` replies to a node, which may be this one."""

    def __init__(
        self,
        view: NodeView,
        emit: Emit,
        owners: Owners,
        undecided: Collection[bytes],
        answer: Callable[[bytes, RollCallAnswer | RollCallProgress], None],
    ) -> None:
        self._view = view
        self._emit = emit
        self._owners = owners
        self._undecided = undecided
        self._answer = answer
        self.questions: dict[int, Question] = {}
        self._number = 0

    def on_question(self, caller: bytes, message: RollCall) -> None:
        """Keeps the caller's oldest question, so that new ones cannot starve it, and its newest."""
        for number in [x for x, each in self.questions.items() if each.caller == caller][1:]:
            del self.questions[number]
        self._number += 1
        question = self.questions[self._number] = Question(caller, message, RollCall(self._number, message.owners), {})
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

    def on_process_answer(self, worker_id: bytes, message: RollCallAnswer) -> None:
        if (question := self.questions.get(message.number)) is not None:
            question.silent.pop(worker_id, None)

    def on_process_gone(self, worker_id: bytes) -> None:
        for question in self.questions.values():
            question.silent.pop(worker_id, None)

    def on_node_death(self, node_id: bytes) -> None:
        self.questions = {x: each for x, each in self.questions.items() if each.caller != node_id}

    def _report(self, number: int) -> None:
        if (question := self.questions.get(number)) is not None:
            question.reported = set(question.silent.values())
            self._answer(question.caller, RollCallProgress(question.asked.number, tuple(sorted(question.reported))))

    def review(self) -> None:
        """Answers what can be answered. Call it after each event."""
        is_settled = not self._undecided and not self._owners.pending()
        for number, question in list(self.questions.items()):
            if is_settled and not question.silent:
                del self.questions[number]
                self._emit(ReportObjects(question.asked.owners.keys()))
                self._answer(question.caller, RollCallAnswer(question.asked.number, tuple(sorted(self._owners.heirs))))
            elif question.reported and question.reported != set(question.silent.values()):
                self._report(number)
