"""The links to other heads: identifies each peer and checks its membership.

Role: logic around links that the shell opens and reports through `opened`, `on_hello` and `closed`.

Forming a cluster
1. All heads start with the same list of heads, and each draws an identity with its disk. They exchange `Hello`s. A head
   that knows all identities persists the table (*prepared*).
2. A head becomes *active* when all others have prepared the same table, or one is active. So no replica votes or
   acknowledges before all know its identity, and a disk that is emptied later is always detected.

Rules
- A head that is not in the table is refused with the reason: it was removed, its disk was emptied, or it belongs to
  another cluster. A `joining` head may keep its link, and adopts the table once it is listed.
- A peer with a later table overrides ours on membership.
- A head whose disk was rolled back is refused, and stops (`rollback_detection.py`).
- Of two links between the same heads, the one dialled by the smaller id stays. But a restarted head's new link always
  replaces that of its previous process.

Rejected: trusting the first identity seen (a head with an emptied disk could vote again at a peer that had not met it);
a designated bootstrap head (one more setting that differs between heads).
"""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from ftray.gcs.raft.errors import MembershipMismatchError, ReplicaRefusedError, ReplicaRemovedError
from ftray.gcs.raft.membership import Member, Table, find, show
from ftray.gcs.raft.messages import Hello, PeerMessage, Refused, TermMessage
from ftray.gcs.raft.rollback_detection import RollbackDetector

if TYPE_CHECKING:
    from ftray.gcs.raft.log import RaftLog

log = logging.getLogger("ftray.gcs")

Link = Hashable
"""A connection, as the shell knows it."""


REFUSALS_MAX = 100
"""Refusals remembered; bounded, since unknown peers may use any number of addresses."""


class PeerCallbacks(Protocol):
    """The callbacks that `Peers` needs from its replica."""

    def queue(self, link: Link, message: PeerMessage) -> None:
        """Sends, after the next sync."""

    def queue_close(self, link: Link, reason: str) -> None:
        """Closes, after what was queued."""

    def send_now(self, link: Link, message: Refused) -> None:
        """Sends at once: a refusal needs nothing durable."""

    def on_peer(self, peer: bytes) -> None:
        """A link to that member has opened."""

    def on_peer_lost(self, peer: bytes) -> None:
        """The link to that member is gone."""

    def on_active(self) -> None:
        """This replica has become active."""


class _Peer(msgspec.Struct, eq=False):
    dialled: bool
    hello: Hello | None = None
    accepted: bool = False


class Peers:
    """One replica's peer links, and cluster formation."""

    def __init__(
        self,
        owner: PeerCallbacks,
        raft_log: RaftLog,
        cluster_id: bytes,
        endpoint: str,
        heads: Iterable[str],
        boot: int,
        joining: bool,
    ) -> None:
        self._owner = owner
        self._log = raft_log
        self._cluster_id = cluster_id
        self.me: bytes = raft_log.journal.replica_id
        self._endpoint = endpoint
        self._heads = tuple(sorted(set(heads)))
        self._boot = boot
        self._joining = joining
        self._links: dict[Link, _Peer] = {}
        self._by_id: dict[bytes, Link] = {}
        self._rollbacks = RollbackDetector(raft_log)
        self.refusals: dict[str, str] = {}
        """By endpoint, why that head refused this one, or was refused."""

    def start(self) -> None:
        """Forms the cluster as far as that is possible alone."""
        if not self._log.active and not self._joining:
            self._form()

    # --- queries ------------------------------------------------------------------------------------------------------

    def link_to(self, peer: bytes) -> Link | None:
        return self._by_id.get(peer)

    def sender(self, link: Link, message: TermMessage | None = None) -> Hello | None:
        """The peer's `Hello` if it is accepted, else None. Records `message` for rollback detection."""
        peer = self._links.get(link)
        if peer is None or not peer.accepted or peer.hello is None:
            return None
        if message is not None:
            self._rollbacks.on_message(peer.hello.replica_id, message)
        return peer.hello

    @property
    def connected(self) -> list[bytes]:
        return sorted(self._by_id)

    def guests(self) -> list[tuple[bytes, str]]:
        """Heads that wait to be added: id and endpoint."""
        return sorted(
            (peer.hello.replica_id, peer.hello.endpoint)
            for peer in self._links.values()
            if peer.hello is not None and self._waits(peer.hello)
        )

    def _waits(self, hello: Hello) -> bool:
        """Whether a head waits to be added by a command.

        This includes one that adopted a table which was never committed, because the leader failed.
        """
        if find(self._log.members, hello.replica_id) is not None:
            return False
        own_entry = find(hello.members, hello.replica_id)
        return hello.joining or (hello.active and own_entry is not None and not own_entry.voter)

    def wanted(self) -> list[str]:
        """Endpoints of heads that need a link and have none."""
        endpoints = {member.endpoint for member in self._log.members} or {*self._heads, *self._reported_heads()}
        endpoints.discard(self._endpoint)
        for peer in self._links.values():
            if peer.hello is not None:
                endpoints.discard(peer.hello.endpoint)
        return sorted(endpoints)

    def _reported_heads(self) -> list[str]:
        """For a joining head: the endpoints in the latest table that a peer has sent.

        Its startup list may be outdated or partial, and lack the leader.
        """
        tables = [peer.hello for peer in self._links.values() if peer.hello is not None and peer.hello.active]
        if not self._joining or not tables:
            return []
        return [member.endpoint for member in max(tables, key=lambda hello: hello.members_index).members]

    # --- events -------------------------------------------------------------------------------------------------------

    def opened(self, link: Link, dialled: bool) -> None:
        self._links[link] = _Peer(dialled)
        self._owner.queue(link, self._hello())

    def closed(self, link: Link) -> None:
        peer = self._links.pop(link, None)
        if peer is not None and peer.hello is not None and self._by_id.get(peer.hello.replica_id) == link:
            del self._by_id[peer.hello.replica_id]
            self._owner.on_peer_lost(peer.hello.replica_id)

    def on_hello(self, link: Link, hello: Hello) -> None:
        """Raises MembershipMismatchError, ReplicaRefusedError: this replica must stop."""
        peer = self._links.get(link)
        if peer is None:
            return
        if hello.cluster_id != self._cluster_id:
            peer.hello = hello
            self._refuse(
                link,
                f"{hello.endpoint} belongs to cluster {hello.cluster_id.hex()}, {self._endpoint} to "
                f"{self._cluster_id.hex()}: start both with the same FTRAY_TOKEN and directories of that cluster",
            )
        elif hello.replica_id == self.me:
            self._drop(link, "the link connects this head to itself")
        elif reason := self._rollbacks.rejection_reason(hello):
            peer.hello = hello
            self._refuse(link, reason, forgot=True)
        elif self._keep(link, peer, hello):
            self._rollbacks.on_hello(hello)
            peer.hello = hello
            if not self._log.active:
                self._form(hello, link)
            if self._log.active:
                self._validate(link, peer)

    def on_refused(self, link: Link, refused: Refused) -> None:
        """Raises ReplicaRemovedError, ReplicaRefusedError: this replica must stop."""
        peer = self._links.get(link)
        where = peer.hello.endpoint if peer is not None and peer.hello is not None else "a peer"
        is_new = self.refusals.get(where) != refused.reason  # it is repeated on each new link
        self._note_refusal(where, refused.reason)
        if refused.removed and self._log.active and refused.members_index > self._log.members_index:
            raise ReplicaRemovedError(
                f"this head (replica {self.me.hex()}) was removed from the cluster, according to {where}: "
                f"{refused.reason}"
            )
        if refused.forgot or (not self._log.active and not self._joining):
            raise ReplicaRefusedError(f"{where} refuses this head: {refused.reason}")
        if is_new:
            log.warning("%s refuses this head: %s", where, refused.reason)

    def _note_refusal(self, where: str, reason: str) -> None:
        self.refusals.pop(where, None)
        self.refusals[where] = reason
        if len(self.refusals) > REFUSALS_MAX:
            del self.refusals[next(iter(self.refusals))]

    def table_changed(self) -> None:
        """Announces the new membership, and rechecks all links."""
        for link, peer in list(self._links.items()):
            self._owner.queue(link, self._hello())
            if peer.hello is not None and self._log.active:
                self._validate(link, peer)

    # --- admission ----------------------------------------------------------------------------------------------------

    def _keep(self, link: Link, peer: _Peer, hello: Hello) -> bool:
        """Whether this is the link to use for that head. Closes the other."""
        for other, former in list(self._links.items()):
            if other == link or former.hello is None or former.hello.replica_id != hello.replica_id:
                continue
            ours = self.me < hello.replica_id
            if former.hello.boot == hello.boot and former.dialled != peer.dialled and peer.dialled != ours:
                self._drop(link, "there is another link between these heads")
                return False
            self._drop(other, "a new link replaces it")
        return True

    def _validate(self, link: Link, peer: _Peer) -> None:
        hello = peer.hello
        assert hello is not None
        members = self._log.members
        index = self._log.members_index
        has_newer_table = (
            hello.active
            and hello.members_index > index
            and find(hello.members, self.me) is not None
            and find(hello.members, hello.replica_id) is not None
        )
        if find(members, hello.replica_id) is not None or has_newer_table:
            if not peer.accepted:
                peer.accepted = True
                self._by_id[hello.replica_id] = link
                self.refusals.pop(hello.endpoint, None)
                self._owner.on_peer(hello.replica_id)
            return
        if peer.accepted:
            peer.accepted = False
            if self._by_id.get(hello.replica_id) == link:
                del self._by_id[hello.replica_id]
                self._owner.on_peer_lost(hello.replica_id)
        if hello.joining or (hello.active and hello.members_index > index):
            return
        committed, committed_index = self._log.members_at(self._log.commit)
        if find(committed, hello.replica_id) is None:
            self._refuse(link, self._rejection_reason(hello, committed), committed_index, removed=True)

    def _rejection_reason(self, hello: Hello, members: Table) -> str:
        for member in members:
            if member.endpoint == hello.endpoint:
                return (
                    f"{hello.endpoint} is replica {member.replica_id.hex()} in this cluster, but has another disk "
                    f"(replica {hello.replica_id.hex()}). A head that lost its disk has lost what it acknowledged and "
                    "must not rejoin as the same replica: let it join as a new one and replace the old one (ftray "
                    "heads replace)"
                )
        return (
            f"replica {hello.replica_id.hex()} at {hello.endpoint} is not a member: the heads are {show(members)}. "
            "It was removed, or never added: to add it, empty its directory and let it join (ftray heads add)"
        )

    def _refuse(self, link: Link, reason: str, index: int = 0, removed: bool = False, forgot: bool = False) -> None:
        peer = self._links.get(link)
        where = peer.hello.endpoint if peer is not None and peer.hello is not None else ""
        if self.refusals.get(where) != reason:
            log.warning("refused a head: %s", reason)
        self._note_refusal(where, reason)
        self._owner.queue(link, Refused(reason, index, removed, forgot))
        self._drop(link, "refused: " + reason)

    def _drop(self, link: Link, reason: str) -> None:
        self._owner.queue_close(link, reason)
        self.closed(link)

    # --- forming ------------------------------------------------------------------------------------------------------

    def _form(self, hello: Hello | None = None, link: Link | None = None) -> None:
        """Advances cluster formation, at startup or after a `Hello`."""
        if hello is not None and hello.active:
            if find(hello.members, self.me) is not None:
                self._activate(hello.members, hello.members_index)
            return  # otherwise the peers refuse this head and give the reason
        if self._joining or (hello is not None and hello.joining):
            return
        if hello is not None and hello.heads != self._heads:
            text = (
                f"the heads were started with different lists: {self._endpoint} with {', '.join(self._heads)}; "
                f"{hello.endpoint} with {', '.join(hello.heads)}. Start all of them with the same list"
            )
            self._owner.send_now(link, Refused(text, 0, False))  # so that both heads report it, in either order
            raise MembershipMismatchError(text)
        ours = self._log.first_members or self._prepare()
        if hello is not None and ours and hello.members and hello.members != ours:
            raise ReplicaRefusedError(
                f"this head and {hello.endpoint} have seen different heads while the cluster was formed ({show(ours)}; "
                f"there {show(hello.members)}): a disk was changed meanwhile. Nothing has been written yet: stop all "
                "heads, empty their GCS directories, and start them again"
            )
        if ours and self._all_agree_on(ours):
            self._activate(ours, 0)

    def _all_agree_on(self, members: Table) -> bool:
        hellos = (peer.hello for peer in self._links.values())
        agreed = {hello.replica_id for hello in hellos if hello is not None and hello.members == members}
        return all(member.replica_id in agreed for member in members if member.replica_id != self.me)

    def _prepare(self) -> Table:
        """Persists the table if the identities of all heads are known. Returns it, or ()."""
        known = {self._endpoint: self.me}
        for peer in self._links.values():
            if peer.hello is not None and peer.hello.endpoint in self._heads and not peer.hello.joining:
                known[peer.hello.endpoint] = peer.hello.replica_id
        if any(endpoint not in known for endpoint in self._heads):
            return ()
        members = tuple(sorted(Member(known[endpoint], endpoint) for endpoint in self._heads))
        self._log.set_first_members(members, 0, active=False)
        self._send_hello()
        return members

    def _activate(self, members: Table, index: int) -> None:
        self._log.set_first_members(members, index, active=True)
        self._owner.on_active()
        self._send_hello()
        for link, peer in list(self._links.items()):
            if peer.hello is not None:
                self._validate(link, peer)

    def _send_hello(self) -> None:
        for link in self._links:
            self._owner.queue(link, self._hello())

    def _hello(self) -> Hello:
        raft_log = self._log
        return Hello(
            self._cluster_id,
            self.me,
            self._endpoint,
            self._boot,
            self._heads,
            raft_log.members,
            raft_log.members_index,
            raft_log.active,
            self._joining and find(raft_log.members, self.me) is None,
            raft_log.term,
            raft_log[-1][1] if len(raft_log) else 0,
        )


def check_heads(raft_log: RaftLog, endpoint: str, heads: Sequence[str], join: bool) -> None:
    """Raises MembershipMismatchError if the endpoint or the list of heads contradicts the journal."""
    members = raft_log.members
    if not members:
        if not heads or (not join and endpoint not in heads):
            raise MembershipMismatchError(
                f"this head, {endpoint}, is not in the list of heads ({', '.join(heads) or 'empty'}) that it was "
                "started with: give all heads the same list, with each of them"
            )
        return
    known = sorted({member.endpoint for member in members})  # two share one while a head is being replaced
    if heads and not join and sorted(set(heads)) != known:
        raise MembershipMismatchError(
            f"this head was started with the heads {', '.join(sorted(set(heads)))}, but its journal lists "
            f"{', '.join(known)}. Start it without a list to use the journal's membership; to change the cluster use "
            "ftray heads add, remove or replace"
        )
    mine = find(members, raft_log.journal.replica_id)
    if mine is not None and mine.endpoint != endpoint:
        raise MembershipMismatchError(
            f"this head's disk belongs to {mine.endpoint}, and it was started as {endpoint}: start it under its own "
            "address, or empty its directory and replace it (ftray heads replace)"
        )
