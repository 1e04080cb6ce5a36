"""The interface between a Raft replica and the shell that drives it.

Role: types only.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from ftray.gcs.raft.peers import Link


class Timing(NamedTuple):
    """Raft's times on a fast network, in milliseconds. `timeouts.py` lengthens them."""

    election_min_ms: float = 200.0
    election_max_ms: float = 400.0
    append_ms: float = 30.0
    """The heartbeat interval of an idle leader."""
    fallback_ms: float = 400.0
    """A leader steps down after this long without contact with a majority."""


class Opened(NamedTuple):
    """A link event, queued in order with the link's messages."""

    dialled: bool


class Closed:
    """The last event of a link."""


class PeerTransport(Protocol):
    """Links to other heads: ordered and lossless while open. A link is any hashable that the shell chooses."""

    def send(self, link: Link, data: bytes) -> None:
        """Sends a message. One to a link that has closed is dropped."""

    def close(self, link: Link, reason: str) -> None:
        """Closes the link after flushing its messages. `link_closed` need not follow."""
