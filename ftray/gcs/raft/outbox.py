"""Holds messages to other heads until the journal records that they depend on are durable.

Role: logic. A message waits for the first sync that starts after it was queued. While a sync runs in the background,
messages that claim nothing about the log may overtake the others; Raft tolerates reordering.

Rejected: sending entries while the leader still syncs them. Peers refuse a head that restarts with fewer entries than
it has sent (`rollback_detection.py`).
"""

from __future__ import annotations

from ftray.gcs.raft import messages as m
from ftray.gcs.raft.peers import Link

Item = tuple[Link, m.PeerMessage | str]
"""A message, or the reason for closing the link."""

_TERM_ONLY_MESSAGES = (m.Ping, m.PreVoteRequest, m.PreVote, m.SnapshotPart, m.SnapshotAck)


class Outbox:
    """The unsent messages of one replica."""

    def __init__(self) -> None:
        self._syncing: list[Item] = []
        """Covered by the sync in progress."""
        self._waiting: list[Item] = []
        self._new: list[Item] = []
        """The items that `take_early` has not seen yet."""

    def __bool__(self) -> bool:
        return bool(self._new or self._waiting or self._syncing)

    def add(self, link: Link, message: m.PeerMessage | str) -> None:
        self._new.append((link, message))

    def take_all(self) -> list[Item]:
        """Everything, when the whole log is durable."""
        items = [*self._syncing, *self._waiting, *self._new]
        self._syncing = []
        self._waiting = []
        self._new = []
        return items

    def on_sync_started(self) -> None:
        self._syncing = self.take_all()

    def take_synced(self) -> list[Item]:
        """The messages that waited for the sync that has just completed."""
        items, self._syncing = self._syncing, []
        return items

    def take_early(self) -> list[Item]:
        """What may be sent during a sync, provided that term and vote are durable.

        Appends and acknowledgements stay. A heartbeat goes in their place, which keeps the leader in office. It
        has no round, so that a fresh read does not overtake the writes before it.
        """
        early: list[Item] = []
        heartbeats: dict[Link, m.PeerMessage] = {}
        items, self._new = self._new, []
        for link, message in items:
            if isinstance(message, m.Append):
                heartbeats[link] = m.Ping(message.term, 0)
            elif isinstance(message, m.Ack):
                heartbeats[link] = m.Ack(message.term, 0, 0, False, False)
                if message == heartbeats[link]:
                    continue
            (early if isinstance(message, _TERM_ONLY_MESSAGES) else self._waiting).append((link, message))
        return [*early, *heartbeats.items()]
