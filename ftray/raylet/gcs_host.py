"""Hosts a head's GCS, as a single replica or one of several.

Role: shell, a part of `node.py`. Creates the replica and the listeners for GCS clients.

Rules: without `gcs_dir`, the journal ends with the session. A replicated head reports its quorum status, which appears
in its clients' errors.

Rejected: the Raft replica for every cluster (its library takes 60 ms to import).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ftray.config import Config
from ftray.gcs.files import Files
from ftray.gcs.state.errors import JournalOpenError
from ftray.raylet.base.services import Services
from ftray.session.spec import NodeSpec
from ftray.wire.handshake import ROLE_GCS
from ftray.wire.head_messages import GcsFollower, GcsHello, GcsPing
from ftray.wire.messages import Message
from ftray.wire.reactor import Handler, Link, Reactor, parse_endpoint

if TYPE_CHECKING:
    from ftray.gcs.raft_host import RaftHost
    from ftray.gcs.replica import Replica
    from ftray.gcs.server import GcsServer

HEADS_JOURNAL = "heads.journal"
"""As in `gcs/raft_host.py`, which would be slow to import."""
RESIGN_TIMEOUT_MS = 500.0
"""How long a stopping head may take to transfer leadership."""


def is_sole_head(spec: NodeSpec) -> bool:
    """Whether the node hosts its cluster's only head, without Raft."""
    return spec.head and spec.head_endpoint is None


def _keep_history(server: GcsServer) -> None:
    from ftray.raylet.gcs_history import HeadHistory  # after the fork server has been forked

    server.observe(HeadHistory(server))


class _FormerHead:
    """Handles client links to a removed head whose node still runs."""

    def __init__(self, where: Callable[[], tuple[str, Sequence[str]]]) -> None:
        self._where = where

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is GcsHello:
            leader, endpoints = self._where()
            link.send(GcsFollower(leader, "it was removed, and is no head any more", -1, tuple(endpoints)))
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
        self, spec: NodeSpec, reactor: Reactor, session_dir: str, files: Files, cleanups: list[Callable[[], None]],
        on_failed: Callable[[Exception], None], listen: Callable[[int, Callable[[Link], Handler | None]], str],
        others: Callable[[Link], Handler | None],
    ) -> None:  # fmt: skip
        self.host: RaftHost | None = None
        self.replica: Replica
        self.server: GcsServer
        self._files, self._listen, self._others = files, listen, others
        self.listens = ""
        """The endpoint for other machines; empty if there is none."""
        self.removed = False
        """The cluster has removed this head; its node still runs."""
        self._former: _FormerHead | None = None
        self.endpoints: list[str] = []
        """GCS endpoints for local clients, this head first."""
        self.fsync = spec.fsync if spec.fsync is not None else spec.port is not None or spec.head_endpoint is not None
        directory = spec.gcs_dir or os.path.join(session_dir, "gcs")
        if spec.head_endpoint is None:
            self._host_alone(spec, reactor, session_dir, directory, cleanups)
        else:
            self._host_with_others(spec, spec.head_endpoint, reactor, directory, cleanups, on_failed)
            if spec.advertise:  # Behind NAT a machine may be unable to reach its own public address.
                self.endpoints.append(reactor.listen(f"unix:{session_dir}/sockets/gcs.sock", self._accept))

    def _host_alone(
        self, spec: NodeSpec, reactor: Reactor, session_dir: str, directory: str, cleanups: list[Callable[[], None]]
    ) -> None:
        from ftray.gcs.replica import SingleReplica
        from ftray.gcs.server import GcsServer

        if self._files.exists(Path(directory, HEADS_JOURNAL)):
            raise JournalOpenError(
                f"the directory {directory} is that of one of several heads: start this head as that one again (--host "
                "and --port, and --heads if there is a list), or with another directory"
            )
        endpoint = f"unix:{session_dir}/sockets/gcs.sock"
        limit = reactor.config.value_bytes_max
        self.replica = replica = SingleReplica(
            directory, reactor.cluster_id, fsync=self.fsync, endpoint=endpoint, value_bytes_max=limit,
            now_ms=reactor.now_ms, files=self._files,
        )  # fmt: skip
        cleanups.append(replica.close)
        self.server = server = GcsServer(reactor, replica, reactor.config)
        cleanups.append(server.close)
        _keep_history(server)
        self.endpoints.append(reactor.listen(endpoint, server.accept))
        if spec.port is not None:
            self.listens = self._listen(spec.port, lambda link: server.accept(link) or self._others(link))
            self.endpoints.append(self.listens)

    def _host_with_others(
        self, spec: NodeSpec, endpoint: str, reactor: Reactor, directory: str,
        cleanups: list[Callable[[], None]], on_failed: Callable[[Exception], None],
    ) -> None:  # fmt: skip
        from ftray.gcs.raft_host import RaftHost

        self.host = host = RaftHost(
            reactor, directory, endpoint, spec.heads, join=spec.join, fsync=self.fsync, on_failed=on_failed,
            files=self._files, node_query_handler=self._others,
        )  # fmt: skip
        cleanups.append(host.close)
        _keep_history(host.server)
        self.replica, self.server = host.replica, host.server
        _, (_, port) = parse_endpoint(endpoint)
        self._listen(spec.port or port, lambda link: self._accept(link) or self._others(link))
        self.listens = endpoint
        self.endpoints += [endpoint, *(each for each in host.endpoints() if each != endpoint)]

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
        return self.host.accept(link) if self.host is not None else None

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
