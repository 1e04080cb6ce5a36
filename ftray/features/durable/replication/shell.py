"""Runs the effects of a `StateReader` or `StateWriter` on links, a timer and the GCS.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.base.wire.handshake import ROLE_STATE_REPLICA
from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Link, Reactor, Timer
from ftray.base.wire.state_replica_messages import StateAck, StatePart
from ftray.features.durable.replication import client as c
from ftray.features.durable.replication.choice import Failure
from ftray.features.durable.replication.directory import Directory
from ftray.features.durable.replication.part_stream import PartStream
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.writer import StateWriter

log = logging.getLogger("ftray.durable.replication")

SILENT_CHECKS_MAX = 2
"""A link fails after this many checks without an answer. Checks come twice per `node_late_ms`. Counting them, not time,
excuses a stall of this process."""


class ClientShell[C: StateReader | StateWriter]:
    """Starts the client, and calls `on_ended` at most once. The directory stays open only if it ends without error."""

    def __init__(
        self, reactor: Reactor, directory: Directory, client: C, on_ended: Callable[[c.Outcome], None]
    ) -> None:
        self.client = client
        self.commit_callbacks: deque[Callable[[], None]] = deque()
        """A callback for each unfinished commit of a writer, oldest first."""
        self._reactor = reactor
        self._directory = directory
        self._on_ended = on_ended
        self._connections: dict[c.ReplicaLink, _Connection] = {}
        self._timer: Timer | None = None
        self._is_over = False
        self.report(client.start)

    def close(self) -> None:
        """Stops the client, in any phase."""
        self._directory.close()
        self._disconnect()

    def _disconnect(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections = {}
        self._is_over = True
        if self._timer is not None:
            self._timer.cancel()

    def report[*Arguments](self, event: Callable[[*Arguments, float], None], *arguments: *Arguments) -> None:
        """Calls a method of the client with the time, and runs the effects."""
        self.client.heads = self._directory.heads()
        event(*arguments, self._reactor.now_ms())
        self.run()

    def run(self) -> None:
        """Runs the queued effects. Those of a commit come first here, since it is the hot path."""
        effects, self.client.effects = self.client.effects, []
        for effect in effects:
            if self._is_over:  # an actor that is fenced may still finish its call, and commit
                return
            if type(effect) is c.SendParts:
                for link in effect.links:
                    self._connections[link].stream.send(effect.parts, effect.number)
            elif type(effect) is c.CommitDone:
                self.commit_callbacks.popleft()()
            else:
                self._run_other(effect, self.client)

    def _run_other(self, effect: c.Effect, client: StateReader | StateWriter) -> None:
        directory = self._directory
        report = self.report
        match effect:
            case c.Dial(link):
                self._connections[link] = _Connection(self._reactor, self, link)
            case c.Send(link, message):
                self._connections[link].send(message)
            case c.Close(link):
                self._connections.pop(link).close()
            case c.SetTimer(delay_ms):
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._reactor.call_later(delay_ms, lambda: report(client.on_timer))
            case c.ReadRecord() if isinstance(client, StateReader):
                directory.read_replicas(
                    lambda replicas: report(client.on_record, replicas),
                    lambda error: report(client.on_unreadable, error),
                )
            case c.ReadNode(node_id) if isinstance(client, StateReader):
                directory.read_is_alive(node_id, lambda is_alive: report(client.on_node, is_alive))
            case c.WriteRecord(replicas) if isinstance(client, StateWriter):
                directory.write_replicas(replicas, lambda: report(client.on_recorded))
            case c.ReadActor() if isinstance(client, StateWriter):
                directory.read_actor(lambda actor: report(client.on_actor, actor))
            case c.Replan() if isinstance(client, StateWriter):
                report(client.plan)
            case c.Warn(text):
                log.warning("%s", text)
            case c.Ended(outcome):
                self._disconnect()
                if outcome.error:
                    directory.close()
                self._on_ended(outcome)
            case _:
                raise AssertionError(f"{type(client).__name__} has no effect {effect}")


class _Connection:
    """The socket of a `ReplicaLink`. It fails if another node stays silent, also while nothing is committed."""

    __slots__ = ("_link", "_reactor", "_shell", "_silent", "_socket", "_timer", "stream")

    def __init__(self, reactor: Reactor, shell: ClientShell[Any], link: c.ReplicaLink) -> None:
        self._reactor = reactor
        self._shell = shell
        self._link = link
        self._silent = 0
        self._socket: Link | None = None
        try:
            self._socket = reactor.connect(link.address, ROLE_STATE_REPLICA, self, self._on_open)
        except (OSError, ValueError) as error:
            self._timer = reactor.call_later(0, partial(self._fail, f"cannot connect: {error}"))
            return
        self.stream = PartStream(self._socket)
        self._timer = reactor.call_later(reactor.config.node_late_ms / 2, self._check)

    def send(self, message: Message) -> None:
        if self._socket is not None:
            self._socket.send(message)

    def close(self) -> None:
        self._timer.cancel()
        if self._socket is not None:
            self._socket.close("the state replica is not needed")

    def _on_open(self, socket: Link) -> None:
        self._silent = 0

    def _check(self) -> None:
        if self._link.address.startswith("unix:"):
            return  # The process ends with its raylet.
        self._silent += 1
        if self._silent > SILENT_CHECKS_MAX:
            self._fail("it does not answer")
            return
        if self._link.hello is not None:
            self.send(StatePart(0, 0))
        self._timer = self._reactor.call_later(self._reactor.config.node_late_ms / 2, self._check)

    def _fail(self, reason: str) -> None:
        self._shell.report(self._shell.client.on_failed, self._link, Failure.UNREACHABLE, reason)

    def on_message(self, socket: Link, message: Message, payload: bytes | bytearray) -> None:
        self._silent = 0
        client = self._shell.client
        if type(message) is StateAck:
            client.on_ack(self._link, message.number)
            if client.effects:
                self._shell.run()
        else:
            self._shell.report(client.on_message, self._link, message, payload)

    def on_closed(self, socket: Link, reason: str) -> None:
        self._fail(reason)
