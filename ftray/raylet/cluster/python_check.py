"""Checks that a joining node runs the same Python minor version as its cluster.

Role: shell, under the reactor's lock. Functions travel as bytecode, which crashes an interpreter of another version.
Every listener states its version in the handshake, so the check asks members that are running now.

Rejected: storing the version in the GCS (it would outlive a restart of the whole cluster on a new Python).
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.wire.handshake import ROLE_TOOL, python_mismatch
from ftray.wire.messages import Message
from ftray.wire.reactor import Link, Reactor


class PythonCheck:
    """Asks some members. One that agrees is enough, because one that differs may itself be about to be refused."""

    def __init__(self, reactor: Reactor, kind: str, endpoints: Iterable[str]) -> None:
        self.error = ""
        """Why this node must not join, by the answers so far."""
        self._kind = kind
        self._links: dict[Link, str] = {}
        for endpoint in endpoints:
            try:
                self._links[reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)] = endpoint
            except (OSError, ValueError):
                continue

    @property
    def done(self) -> bool:
        return all(link.closed for link in self._links)

    def close(self) -> None:
        for link in self._links:
            link.close("the Python version has been checked")

    def _on_open(self, link: Link) -> None:
        member = f"the {self._kind} at {self._links[link].removeprefix('tcp:')}"
        self.error = python_mismatch("this node", member, link.python_minor)
        link.close("the Python version has been checked")
        if not self.error:
            self.close()

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """Only the handshake matters."""

    def on_closed(self, link: Link, reason: str) -> None:
        """A member that does not answer is ignored."""
