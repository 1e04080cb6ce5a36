"""Keeps the channel to an actor for a moment after this process has dropped its last handle.

Role: shell, under the runtime's lock. A worker drops a handle with each task that got one, and connecting again costs
several times as much as such a task.

Rules: an idle channel holds no reference, so it keeps no actor alive. It takes calls again only when the GCS has
confirmed its incarnation, because the task may have been submitted after a kill.
"""

from __future__ import annotations

from functools import partial

from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Handler, Link, Timer
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.actor_calls import ActorCalls


class IdleChannels:
    """The handler of the idle channels. Any message closes one."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._idle: dict[bytes, tuple[ActorCalls, Timer]] = {}

    def keep(self, calls: ActorCalls) -> None:
        calls.live = False
        calls.link.handler = self
        timer = self._runtime.reactor.call_later(self._runtime.config.lease_linger_ms, partial(self._close, calls))
        self._idle[calls.actor_id] = calls, timer

    def take(self, actor_id: bytes, handler: Handler | None) -> ActorCalls | None:
        """The actor's call queue, if it has an idle channel."""
        if actor_id not in self._idle:
            return None
        calls, timer = self._idle.pop(actor_id)
        timer.cancel()
        calls.link.handler = handler
        return calls

    def _close(self, calls: ActorCalls) -> None:
        self.take(calls.actor_id, None)
        calls.link.close("no handle is left")

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        self._close(link.tag)

    def on_closed(self, link: Link, reason: str) -> None:
        self._close(link.tag)
