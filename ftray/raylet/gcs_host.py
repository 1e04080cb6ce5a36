"""Hosts a head's GCS, as a single replica or one of several.

Role: shell, a part of `node.py`. Creates the replica and the listeners for GCS clients.

Rules
- Without `gcs_dir`, the journal of an only head ends with the session.
- A replicated head reports its quorum status, which appears in its clients' errors.
- An only head becomes a replicated one when another head asks to join (`replicate`). Its clients then reconnect and
  resend their requests, as after a change of the leader.

Rejected: the Raft replica for every cluster (its library takes 60 ms to import).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire import handshake, keyring
from ftray.base.wire.handshake import ROLE_GCS
from ftray.base.wire.head_messages import GcsFollower, GcsHello, GcsPing
from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Handler, Link, Reactor, parse_endpoint
from ftray.base.wire.tokens import Tokens, issued_in
from ftray.gcs.files import Files
from ftray.gcs.state.errors import GcsError, JournalOpenError
from ftray.raylet.base.services import Services
from ftray.raylet.session.folders import default_gcs_dir
from ftray.raylet.session.spec import NodeSpec

if TYPE_CHECKING:
    from ftray.gcs.raft_host import RaftHost
    from ftray.gcs.replica import Replica
    from ftray.gcs.server import GcsServer

RESIGN_TIMEOUT_MS = 500.0
"""How long a stopping head may take to transfer leadership."""


def is_sole_head(hosting: GcsHost | None) -> bool:
    """Whether the node hosts its cluster's only head, without Raft."""
    return hosting is not None and hosting.host is None


def identity_of_head(spec: NodeSpec, token: bytes, files: Files) -> tuple[bytes, Tokens]:
    """The cluster id and the tokens that a head starts with. Raises JournalOpenError and OSError.

    The id is that of its journal, or of the cluster that it joins. Any token that this cluster has had will do, and the
    later of it and the stored ones is used: a restart from an outdated file neither fails nor revives a retired token.
    """
    from ftray.gcs.journal import HEADS_JOURNAL_NAME, stored_header
    from ftray.gcs.replica import JOURNAL_NAME

    if spec.head_endpoint is None and spec.gcs_dir is None:
        return handshake.salted_cluster_id(token, system.urandom(handshake.CLUSTER_SALT_BYTES)), Tokens(token)
    directory = spec.gcs_dir or ""
    journals = [Path(directory, name) for name in (HEADS_JOURNAL_NAME, JOURNAL_NAME) if directory]
    if directory and not any(map(files.exists, journals)) and files.exists(Path(directory, keyring.FILE)):
        files.unlink(Path(directory, keyring.FILE))  # It is left from a cluster whose journal was deleted.
    header = next(filter(None, (stored_header(path, files) for path in journals)), None)
    cluster_id = bytes.fromhex(spec.cluster_id) if header is None else header.cluster_id
    if not handshake.is_token_of(token, cluster_id):
        return handshake.cluster_id_of(token), Tokens(token)  # A journal with another id refuses to open.
    try:
        stored = keyring.load(directory) if header is not None else None
    except ValueError:
        raise JournalOpenError(
            f"{directory}/{keyring.FILE} is damaged: delete it, and start this head with the cluster's present token"
        ) from None
    if stored is None or issued_in(cluster_id, token) > stored.rotation:
        return cluster_id, Tokens(token)
    return cluster_id, stored


class _FormerHead:
    """Handles client links to a removed head whose node still runs."""

    def __init__(self, where: Callable[[], tuple[str, Sequence[str]]]) -> None:
        self._where = where

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is GcsHello:
            leader, endpoints = self._where()
            link.send(GcsFollower(leader, "it was removed, and is no longer a head", -1, tuple(endpoints)))
        elif type(message) is GcsPing:
            link.send(message)

    def on_closed(self, link: Link, reason: str) -> None:
        """Clients have no state here."""


class GcsHost:
    """A head's replica and listeners. `cleanups` collects cleanup callbacks; `on_failed` gets the error if the head
    stops by itself.

    `listen(port, accept)` opens the node's TCP port and returns the advertised endpoint. Connections that are not for
    the head go to `others`: one port serves all.
    """

    def __init__(
        self,
        spec: NodeSpec,
        reactor: Reactor,
        session_dir: str,
        files: Files,
        cleanups: list[Callable[[], None]],
        on_failed: Callable[[Exception], None],
        listen: Callable[[int, Callable[[Link], Handler | None]], str],
        others: Callable[[Link], Handler | None],
    ) -> None:
        self.host: RaftHost | None = None
        self.replica: Replica
        self.server: GcsServer
        self._spec = spec
        self._reactor = reactor
        self._session_dir = session_dir
        self._files = files
        self._on_failed = on_failed
        self._others = others
        self.listens = ""
        """The endpoint for other machines; empty if there is none."""
        self.removed = False
        """The cluster has removed this head; its node still runs."""
        self._former: _FormerHead | None = None
        self.endpoints: list[str] = []
        """GCS endpoints for local clients, this head first."""
        self.fsync = spec.fsync if spec.fsync is not None else spec.port is not None or spec.head_endpoint is not None
        self.directory = spec.gcs_dir
        """The folder of the state, if that outlives the node."""
        self._close: Callable[[], None] = lambda: None
        cleanups.append(lambda: self._close())
        directory = spec.gcs_dir or os.path.join(session_dir, "gcs")
        local = f"unix:{session_dir}/sockets/gcs.sock"
        accept = lambda link: self._accept(link) or others(link)  # noqa: E731
        if spec.head_endpoint is None:
            self._host_alone(directory, local)
            self.endpoints.append(reactor.listen(local, self._accept))
            if spec.port is not None:
                self.listens = listen(spec.port, accept)
                self.endpoints.append(self.listens)
        else:
            self.listens = spec.head_endpoint
            host = self._host_with_others(directory)
            listen(spec.port or parse_endpoint(self.listens)[1][1], accept)
            self.endpoints += [self.listens, *(each for each in host.endpoints() if each != self.listens)]
            if spec.advertise:  # Behind NAT a machine may be unable to reach its own public address.
                self.endpoints.append(reactor.listen(local, self._accept))

    def _host_alone(self, directory: str, endpoint: str) -> None:
        from ftray.gcs.journal import HEADS_JOURNAL_NAME
        from ftray.gcs.replica import SingleReplica
        from ftray.gcs.server import GcsServer

        if self._files.exists(Path(directory, HEADS_JOURNAL_NAME)):
            raise JournalOpenError(
                f"the directory {directory} belongs to one of several heads: start this head as that one again (--host "
                "and --port, and --heads if there is a list), or with another directory"
            )
        reactor = self._reactor

        def serve(replica: SingleReplica) -> None:
            """Before the replay, so that the history gets the events that the last process had no time to store."""
            server = GcsServer(reactor, replica, reactor.config)

            def close() -> None:
                server.close()
                replica.close()

            self._serve(server, close)

        replica = SingleReplica(
            directory,
            reactor.cluster_id,
            fsync=self.fsync,
            endpoint=endpoint,
            now_ms=reactor.now_ms,
            value_bytes_max=reactor.config.value_bytes_max,
            files=self._files,
            before_entries=serve,
        )
        if replica.note:
            logging.getLogger("ftray.gcs").warning("%s", replica.note)

    def _host_with_others(self, directory: str) -> RaftHost:
        from ftray.gcs.raft_host import RaftHost

        self.host = host = RaftHost(
            self._reactor,
            directory,
            self.listens,
            self._spec.heads,
            join=self._spec.join,
            fsync=self.fsync,
            on_failed=self._on_failed,
            files=self._files,
            node_query_handler=self._others,
        )
        self._serve(host.server, host.close)
        return host

    def _serve(self, server: GcsServer, close: Callable[[], None]) -> None:
        from ftray.raylet.gcs_history import HeadHistory  # after the fork server has been forked

        self.replica = server.replica
        self.server = server
        self._close = close
        self._history = HeadHistory(server)
        server.observe(self._history)

    def replicate(self) -> bool:
        """Makes an only head the first member of a replicated cluster. Returns False if it is one already.

        Raises ValueError if it stays an only head, or has stopped.
        """
        from ftray.gcs.raft.conversion import convert
        from ftray.gcs.replica import SingleReplica

        if not isinstance(self.replica, SingleReplica):
            return False
        if not self.listens:
            raise ValueError("this head belongs to a program, and has no port: start one with `ftray start --head`")
        port = self._spec.port or parse_endpoint(self.listens)[1][1]
        directory = self.directory or default_gcs_dir(os.path.dirname(self._session_dir), self._spec.host or "", port)
        self._history.write_now()
        try:
            convert(self.replica, Path(directory), self.listens, self.fsync, self._files)
        except (GcsError, OSError) as error:
            raise ValueError(f"its state could not be prepared for replication: {error}") from None
        self._close()
        self.directory = directory
        try:
            self._host_with_others(directory)
        except (GcsError, OSError) as error:
            self._on_failed(error)
            raise ValueError(f"it has stopped: {error}. Start it again with --gcs-dir {directory}") from None
        return True

    def adopt_config(self, config: Config) -> None:
        if self.host is not None:
            self.host.server.config = config

    def voting_heads(self) -> tuple[str, ...]:
        """The endpoints of all voting heads, if this is one of several."""
        if self.host is None or self.removed:
            return ()
        return tuple(each.endpoint for each in self.host.replica.members if each.voter)

    def is_needed(self) -> bool:
        """Whether the GCS would lose its quorum without this head."""
        if self.host is None or self.removed:
            return not self.removed
        connected = self.host.replica.status()["connected"]
        voters = [each for each in self.host.replica.members if each.voter]
        return 2 * sum(each.replica_id.hex() in connected for each in voters) <= len(voters)

    def _accept(self, link: Link) -> Handler | None:
        if self._former is not None and link.role == ROLE_GCS:
            return self._former
        return self.server.accept(link) if self.host is None else self.host.accept(link)

    def retire(self, where: Callable[[], tuple[str, Sequence[str]]]) -> None:
        """Closes a removed head. Clients with an old address list are redirected: `where()` gives the leader ('' if
        unknown) and all heads."""
        if self.host is not None:
            self.host.close()
            self._former = _FormerHead(where)

    async def resign(self, services: Services) -> None:
        """Transfers leadership, if this head has it, before stopping."""
        host = self.host
        if host is None:
            return
        with services.locked():
            host.replica.resign()
            host.server.wake()
        await services.wait_until(lambda: host.replica.resigned, RESIGN_TIMEOUT_MS)
