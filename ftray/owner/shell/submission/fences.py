"""Takes back the unstarted tasks of a lease without its worker's help, and receives the replies that it has not sent.

Role: shell, in the owner, under the runtime's lock. The worker's raylet fences the lease (`raylet/leasing/fences.py`),
and reports the latest push that may have started. Later pushes are queued again as if they had never been sent.

| occasion | who begins |
| --- | --- |
| the worker does not answer a recall | the owner |
| the worker has died, or its channel has broken | whoever notices |
| the lease is idle while others wait | the raylet |

Rules:
- A fenced lease takes no more tasks, and its channel serves no other lease. So a reply that arrives twice, from the
  scoreboard and on the channel, finds no task the second time.
- If a worker dies before it has started any task of its lease, the first one is blamed. Otherwise a push that kills
  each worker on arrival would be repeated for ever.
- A worker that seemed stuck but was idle may only be far away. So the patience doubles, or else each lease could be
  fenced before its pushes arrive.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from ftray.base.wire.fence_messages import FenceLease, LeaseFenced
from ftray.base.wire.frames import FrameDecoder
from ftray.base.wire.messages import Message, TaskDone, TaskReturns, decode
from ftray.base.wire.reactor import Link
from ftray.exceptions import ProtocolError
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.dispatch import Lease

STUCK_TICKS = 10
"""A lease is fenced if tasks still wait behind one that has run for this many ticks, despite their recall."""
STUCK_TICKS_MAX = STUCK_TICKS << 10


def _replies_in(frames: bytes) -> Iterator[tuple[TaskDone | TaskReturns, bytes | bytearray]]:
    """Stops at the first invalid frame: a crashing worker may have overwritten its scoreboard."""
    with contextlib.suppress(ProtocolError, msgspec.MsgspecError, ValueError):
        for header, payload in FrameDecoder(len(frames)).feed(frames):
            reply = decode(header)
            if isinstance(reply, TaskDone | TaskReturns):
                yield reply, payload


class Fences:
    """The fenced leases of one owner. `on_reply` handles a reply that was read from a worker's scoreboard."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        peers: Peers,
        on_reply: Callable[[Link, Message, bytes | bytearray], None],
    ) -> None:
        self._on_reply = on_reply
        self._runtime = runtime
        self._raylet = raylet
        self._channels = peers.task_channels
        self._dispatcher = runtime.state.dispatcher
        self._stuck_ticks = STUCK_TICKS
        self._stuck: set[Lease] = set()
        """Stuck leases whose raylets have yet to answer."""
        self._fenced: list[Lease] = []
        """Fenced leases whose channels have yet to be closed."""
        self._last_reports: dict[Lease, tuple[int, bytes]] = {}
        """The scoreboards of dead workers, until their channels have been read to the end."""

    def channels_to(self, worker_id: bytes) -> list[Link]:
        return [lease.link for lease in self._fenced if lease.worker_id == worker_id]

    def tick(self) -> None:
        """Fences stuck leases, and closes the channels of fenced leases that have ended."""
        leases = self._dispatcher.leases
        for lease in leases.values():
            is_due = lease.slow_ticks and not lease.slow_ticks % self._stuck_ticks and len(lease.inflight) > 1
            if is_due and lease.is_fenceable and lease.started is None and lease not in self._stuck:
                self._stuck.add(lease)
                self._ask(lease, partial(self._adapt_patience, lease, self._stuck_ticks))
        for lease in [each for each in self._fenced if each.lease_id not in leases]:
            self._fenced.remove(lease)
            lease.link.close("its lease was fenced")
        for lease in [each for each in self._last_reports if each.lease_id not in leases]:
            del self._last_reports[lease]

    def _adapt_patience(self, lease: Lease, waited_ticks: int, report: LeaseFenced) -> None:
        self._stuck.remove(lease)
        if report.was_idle:
            self._stuck_ticks = min(2 * waited_ticks, STUCK_TICKS_MAX)
        elif report.started is not None:
            self._stuck_ticks = max(waited_ticks // 2, STUCK_TICKS)

    def on_channel_closed(self, lease: Lease, then: Callable[[], None]) -> None:
        """Calls `then` when the lease has only the tasks that had started and not ended, as far as that is known."""

        def finish() -> None:
            started, replies = self._last_reports.pop(lease, (0, b""))
            if started:
                self._apply(lease, started, replies)
            then()

        is_known = lease.started is not None or lease in self._last_reports or lease.link.handshake is not None
        if is_known or lease.node_lost or not (lease.is_fenceable and lease.inflight):
            finish()
        else:
            self._dispatcher.close(lease)
            self._ask(lease, lambda report: finish())
            self._runtime.flush()

    def _ask(self, lease: Lease, then: Callable[[LeaseFenced], None] = lambda report: None) -> None:
        def on_reply(message: LeaseFenced | None, replies: bytes) -> None:
            if message is not None:  # Otherwise the session has ended.
                self.on_report(message, replies)
                then(message)

        self._raylet.request(partial(FenceLease, worker_id=lease.worker_id, lease_id=lease.lease_id), on_reply)

    def on_raylet_message(self, message: LeaseFenced, replies: bytes) -> None:
        if message.request:
            self._raylet.on_reply(message, replies)
        else:
            self.on_report(message, replies)

    def on_report(self, message: LeaseFenced, replies: bytes) -> None:
        lease = self._dispatcher.leases.get(message.lease_id)
        if lease is None or message.started is None:
            return
        if message.is_revoked:
            self._apply(lease, message.started, replies)
            if lease.lease_id in self._dispatcher.leases:  # Otherwise its return shows that this owner responds.
                self._ask(lease)
        elif message.has_ended or (lease.link is not None and lease.link.closed):
            self._last_reports[lease] = message.started, replies
        else:
            self._apply(lease, message.started, replies)

    def _apply(self, lease: Lease, started: int, replies: bytes) -> None:
        self._runtime.run_effects()  # Each task in flight must have its number.
        if self._runtime.close_reason or lease.lease_id not in self._dispatcher.leases:
            return
        if lease.started is None and lease.link is not None:
            self._fenced.append(lease)
            if self._channels.get(lease.worker_id) is lease.link:
                del self._channels[lease.worker_id]
        lease.started = started
        self._dispatcher.close(lease)
        unstarted = [task_id for task_id, task in lease.inflight.items() if task.push_number > started]
        self._dispatcher.on_tasks_returned(lease, unstarted, False)
        for reply, payload in _replies_in(bytes(replies)):
            if reply.task_id in lease.inflight:
                self._on_reply(lease.link, reply, payload)
        self._runtime.dispatch()
        self._runtime.flush()
