"""Output commit: sends a durable actor's log to its state replicas, and then the replies that depend on it.

Role: shell around `durable/log/call_table.py` and `records.py`. The main thread *stages* calls: it puts their effect
into the log. One commit is in flight at a time, and takes all that was staged meanwhile. Whichever thread reads its
acknowledgement sends its replies and the next commit, so a long call delays neither.

Rules:
- A reply waits for a commit that begins after its call, also a stored reply and that of a call that changed nothing.
  The replicas refuse a replaced incarnation, so no reply is stale.
- A finished commit leases the state for `LEASE_S` from when it was sent. A read-only call needs no commit during the
  lease, because the next incarnation waits `LEASE_WAIT_S` after its fence before it runs a call. The lease ends as soon
  as either the monotonic or the wall clock says so: the first stops while the machine is suspended, and the second can
  be set back. An expired lease only costs a read a commit.
- A reference is kept for the actor before a record names it, and released once a record without it is committed.
- Methods run under the runtime's lock unless noted.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from ftray.base import system
from ftray.base.ids import CallKey
from ftray.base.wire.messages import TaskDone
from ftray.features.durable.actor.outcomes import Call, messages_of
from ftray.features.durable.actor.replicated_state import STATE_BYTES_MAX, ReplicatedState
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.durable.log.call_table import CallTable
from ftray.features.durable.log.records import Reply
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter, block
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import ReplySender

RECHECK_S = 0.05
LEASE_S = 0.008
LEASE_WAIT_S = 0.01
"""How long the next incarnation waits. The difference allows for a clock that runs a fifth slower than another."""


class Committer:
    def __init__(
        self,
        runtime: Runtime,
        calls: CallTable[Call],
        replicated: ReplicatedState,
        kept: KeptReferences,
        receiver: TaskReceiver,
        replies: ReplySender,
        liveness: Liveness,
    ) -> None:
        self._runtime = runtime
        self._calls = calls
        self._log = calls.log
        self._replicated = replicated
        self._kept = kept
        self._receiver = receiver
        self._replies = replies
        self._liveness = liveness
        self._dropped: list[Any] = []
        """References that the next record no longer names."""
        self._commit_callbacks: list[Callable[[], None]] = []
        self._due = False
        """Whether another commit must follow the one in flight."""
        self._sent_at = (-inf, -inf)
        """The monotonic time and the wall time at which the latest commit was sent."""
        self._leased_at = (-inf, -inf)
        """The same times of the latest commit that has finished."""
        self._waiter: Waiter | None = None
        self.registering: list[Any] = []
        """The attempts that have ended, and whose remaining references are not yet registered with their owners."""

    # --- references --------------------------------------------------------------------------------------------------

    def end_task(self, call: Call) -> None:
        """Ends a call that had references in its arguments. `keep` waits until the remaining ones are registered."""
        token = call.message.task_id, call.message.attempt
        self._runtime.process_releases()
        if not self._runtime.table.end_task(token) and token not in self.registering:
            self.registering.append(token)
            self._replies.awaited[token] = partial(self._on_registered, token)
        self._runtime.flush()

    def _on_registered(self, token: Any) -> None:
        self.registering.remove(token)
        self._notify()

    def keep(self, refs: list[Any], wait: bool = True) -> None:
        """Keeps references of what is staged next. Not under the lock."""
        if refs:
            with self._runtime.lock:
                self._kept.add(refs)
                self._kept.when_confirmed(self._notify)
                self._runtime.flush()
        if wait and (refs or self.registering):
            self.wait_until_kept()

    def wait_until_kept(self) -> None:
        """Waits for the owners of all references that `keep` was given. Not under the lock."""
        self.wait_until(lambda: not self.registering and self._kept.confirmed())

    def release(self, refs: list[Any]) -> None:
        """The next record lacks these kept references."""
        self._dropped += refs

    def adopt(self, reply_refs: dict[CallKey, list[Any]]) -> None:
        """Takes over the references in the replies of a restored log, which are kept already."""
        self._calls.adopt_reply_refs(reply_refs)
        self._kept.add([ref for refs in reply_refs.values() for ref in refs])

    # --- staging -----------------------------------------------------------------------------------------------------

    def on_committed(self, callback: Callable[[], None]) -> None:
        """Calls back when the next commit has finished, before its replies are sent."""
        self._commit_callbacks.append(callback)

    def answer_read(self, call: Call) -> None:
        """Answers the running call, which has changed nothing and has no references, without storing its reply."""
        calls = self._calls
        monotonic_s, wall_s = self._leased_at
        if (
            not calls.is_committing
            and system.monotonic() - monotonic_s < LEASE_S
            and system.wall_time() - wall_s < LEASE_S
        ):
            calls.drop(call)
            self._answer(call)
        else:
            calls.stage_read(call)
            self.commit()

    def refuse_awaiting(self, key: CallKey, error: Reply) -> None:
        """Fails the calls that wait for a resend of this key. They have no effect, so they need no commit."""
        for call in self._calls.end_awaiting(key):
            call.reply = error
            self._answer(call)

    def forget(self, keys: list[CallKey]) -> None:
        """Drops stored replies. That is committed with the next call, or now if it releases references."""
        if refs := self._calls.forget(keys):
            self._dropped += refs
            self.commit()

    # --- committing --------------------------------------------------------------------------------------------------

    def commit(self) -> None:
        """Commits the log now, or after the commit in flight."""
        self._due = self._calls.is_committing
        if not self._due:
            self._calls.begin_commit()
            self._sent_at = system.monotonic(), system.wall_time()
            dropped, self._dropped = self._dropped, []
            callbacks, self._commit_callbacks = self._commit_callbacks, []
            record = self._log.take_record(STATE_BYTES_MAX + self._log.tables_bytes - self._replicated.size_bytes)
            self._send(record, partial(self._on_acknowledged, dropped, callbacks))
            self._runtime.reactor.flush_dirty()

    def commit_then(self, callback: Callable[[], None]) -> None:
        """Commits the log as it is now, and calls back when that has finished."""
        self.on_committed(callback)
        self.commit()

    def _send(self, record: tuple[bytes, bool], on_done: Callable[[], None]) -> None:
        self._replicated.commit(record[0], record[1], on_done, self._log.tables_bytes)

    def _on_acknowledged(self, dropped: list[Any], callbacks: list[Callable[[], None]]) -> None:
        for callback in callbacks:
            callback()
        calls = self._calls.end_commit()
        self._leased_at = self._sent_at
        for call in calls:
            self._answer(call)
            if call.refs and not call.caller:
                dropped += call.refs
        if calls:
            self._receiver.flush_channels()
            for call in calls:
                if not call.from_log and call.link.writing:  # The socket is full, and the main thread may be busy.
                    self._runtime.run_in_loop(self._receiver.schedule_flush)
                    break
        if dropped:
            self._kept.remove(dropped)
            self._runtime.tick_soon()
            self._runtime.flush()
        if self._due:
            self.commit()
        if self._waiter is not None:
            self._notify()

    def _answer(self, call: Call) -> None:
        if call.from_log:
            return  # its caller sends it again
        message = call.message
        reply = call.reply
        if isinstance(reply, bytes):
            self._replies.send(call.link, message, TaskDone(message.task_id, call.work_us), reply, False)
            return
        link = call.link
        if call.refs and self._replies.is_read(link) and link.peer.worker_id not in self._liveness.dead:
            table = self._runtime.table
            for index, refs in reply.refs.items():
                if (token := (message.task_id, message.attempt, index)) not in table.handoffs:
                    table.hand_off(token, [ref.object_id for ref in refs], link.peer.worker_id)
        items, last, payload = messages_of(call, reply)
        if items:
            with self._receiver.reactor.lock:
                for item, data in items:
                    link.send(item, data)
        self._replies.send(link, message, last, payload, False)

    # --- waiting, in the main thread and not under the lock ----------------------------------------------------------

    def settle(self, timeout_s: float | None = None) -> None:
        """Waits until all that is staged is committed and answered, or for one turn of at most `timeout_s`."""
        if timeout_s is None:
            self.wait_until(self._is_settled)
        else:
            self._wait(self._is_settled, timeout_s)

    def _is_settled(self) -> bool:
        return not self._calls.is_committing

    def wait_until(self, condition: Callable[[], bool]) -> None:
        while not self._wait(condition, RECHECK_S):
            self._runtime.check_open()

    def _wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with self._runtime.lock:
            if condition():
                return True
            waiter = self._waiter = Waiter(1)
        block(self._runtime.reactor, waiter, timeout_s)
        return False

    def _notify(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.ready(b"", None)  # type: ignore[arg-type]
