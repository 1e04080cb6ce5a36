"""The checks of a node that joins a cluster: its versions and its advertised address.

Role: shell. Runs in the task that joins the cluster. Functions travel as bytecode, which crashes an interpreter of
another version. Every listener states its version in the handshake, so the check asks members that are running now.

Rule: a node is refused only for what cannot work. A node that nobody reaches gets a warning, since a firewall may be
deliberate or temporary.

Rejected: storing the version in the GCS (it would outlive a restart of the whole cluster on a new Python).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import trio

from ftray.base.wire.endpoints import split_address
from ftray.base.wire.handshake import ROLE_TOOL, python_mismatch
from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.resolver import NAMES
from ftray.raylet.base.services import Services
from ftray.raylet.session.own_address import is_loopback, is_remote
from ftray.raylet.session.spec import SpecError

HEADS_ANSWER_MS = 5_000.0
NODES_ANSWER_MS = 2_000.0
"""Shorter, because after a restart all nodes on record may be gone."""
MEMBERS_ASKED = 16


class VersionCheck:
    """Asks some members. One that agrees is enough, because one that differs may itself be about to be refused."""

    def __init__(self, reactor: Reactor, kind: str, endpoints: Iterable[str]) -> None:
        self.error = ""
        """Why this node must not join, by the answers so far."""
        self._kind = kind
        self._links: dict[Link, str] = {}
        for endpoint in endpoints:
            try:
                self._links[reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)] = endpoint
            except OSError, ValueError:
                continue

    @property
    def done(self) -> bool:
        return all(link.closed for link in self._links)

    def close(self) -> None:
        for link in self._links:
            link.close("the versions have been checked")

    def _on_open(self, link: Link) -> None:
        member = f"the {self._kind} at {self._links[link].removeprefix('tcp:')}"
        self.error = python_mismatch("this node", member, link.python_minor)
        if self.error:
            link.close("the versions differ")
        else:
            self.close()

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """The handshake has the versions, so no message is expected."""

    def on_closed(self, link: Link, reason: str) -> None:
        """A member that does not answer is ignored."""


class Admission:
    """`heads` and `nodes` are the endpoints of the other members."""

    def __init__(self, reactor: Reactor, services: Services, heads: Sequence[str], nodes: Sequence[str]) -> None:
        self._reactor = reactor
        self._services = services
        self._heads = list(heads)
        self._nodes = [each for each in dict.fromkeys(nodes) if each not in heads][:MEMBERS_ASKED]

    async def check_versions(self, is_head: bool) -> None:
        """Raises SpecError on a mismatch. A head also asks the nodes, which may have outlived all heads."""
        await self._ask("head", self._heads, HEADS_ANSWER_MS)
        if is_head:
            await self._ask("node", self._nodes, NODES_ANSWER_MS)

    async def _ask(self, kind: str, endpoints: Sequence[str], timeout_ms: float) -> None:
        with self._services.locked():
            check = VersionCheck(self._reactor, kind, endpoints)
        await self._services.wait_until(lambda: check.done, timeout_ms)
        with self._services.locked():
            check.close()
        if check.error:
            raise SpecError(check.error)

    async def peers(self, with_nodes: bool = True) -> dict[str, tuple[str, ...]]:
        """The members' hosts with their numeric addresses, heads first."""
        endpoints = [*self._heads, *(self._nodes if with_nodes else ())]
        hosts = [split_address(each)[0] for each in endpoints if each.startswith("tcp:")]
        for pause_s in NAMES.pauses(hosts):
            await trio.sleep(pause_s)
        return {host: NAMES.resolve(host).addresses for host in hosts}

    async def check_address(self, endpoint: str, is_head: bool) -> None:
        """Raises SpecError if a loopback address would be advertised to another machine."""
        if not is_loopback(split_address(endpoint)[0]):
            return
        for host, addresses in (await self.peers(with_nodes=not is_head)).items():
            if is_remote(addresses):
                raise SpecError(
                    f"this node would advertise the loopback address {endpoint.removeprefix('tcp:')}, which the "
                    f"cluster's member on {host} cannot reach. Set --host to an address that other machines reach, or "
                    "--advertise HOST:PORT if a proxy or tunnel leads here"
                )


def reachability_warning(own: str, other: str, reached: bool) -> str:
    """The warning for a node that no other one has connected to (`reached`), or else that connects to none."""
    if not reached:
        return (
            f"this node has joined, but cannot be reached at its advertised address {own.removeprefix('tcp:')}: no "
            "other node has connected to it. Until one can, other machines cannot use its workers or objects. Open "
            "that port in the firewall, or restart the node with --port and --advertise HOST:PORT as they reach it"
        )
    return (
        f"this node has joined, but cannot reach any other node at its advertised address, such as "
        f"{other.removeprefix('tcp:')}. Check the firewall, or restart that node with --advertise HOST:PORT"
    )


def driver_reachability_error(own: str, other: str, reached: bool) -> str:
    """Works like `reachability_warning`, for a driver's private node."""
    if not reached:
        return (
            f"the cluster cannot connect back to this machine at {own.removeprefix('tcp:')}, which workers need for "
            "this program's objects. Open a port in the firewall and set FTRAY_NODE_PORT to it; behind NAT, also set "
            "FTRAY_NODE_ADVERTISE=HOST:PORT. Or run the program on the cluster, with `ftray job submit`"
        )
    return (
        f"this machine cannot reach any node at its advertised address, such as {other.removeprefix('tcp:')}. "
        "Allow connections to the nodes' ports, or run the program on the cluster, with `ftray job submit`"
    )
