"""A raylet as a state replica: it stores copies of durable actors' state, and serves their readers and writers.

Role: shell, under the reactor's lock. `durable/replication/copies.py` has the rules for one copy. A copy has at most
one reader or writer. While it has none, `maintenance.py` decides whether it stays.

Rules: nobody is greeted before the files are loaded. A fenced node keeps its copies: the records say if they count.
The copies of this node's own actors count against its memory budget (`durable/replication/room.py`), but are not
refused for it: they are part of the node's work, which the memory monitor limits.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio

from ftray.base import system
from ftray.base.wire import state_replica_messages as h
from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Link, Reactor
from ftray.exceptions import ProtocolError
from ftray.features.durable.replication.copies import SUPERSEDED, Copy, Tag
from ftray.features.durable.replication.parts import Part
from ftray.features.durable.replication.room import SMALL_BYTES, MemoryRoom
from ftray.gcs.state.replica_records import RANK_BYTES
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.scheduling.budgets import state_memory_bytes

if TYPE_CHECKING:
    from ftray.features.durable.node.state_files import StateFiles
    from ftray.gcs.files import Files

COPY_ID_BYTES = 8
ACTOR_ID_BYTES_MAX = 64
TRIM_BYTES = 4 << 20
"""Freeing this many bytes trims the heap. Parts are too small for the C library to return their memory by itself."""
PROGRESS_BYTES = 32 << 10
"""A long commit is acknowledged along the way, since the writer's pings wait behind it."""
RESERVED_MS = 10_000.0
"""How long the room that was freed for a copy on disk is denied to other copies."""


def _trim_heap() -> None:
    with contextlib.suppress(OSError):  # Its import needs a descriptor.
        system.trim_heap()


class HeadDirectory(NamedTuple):
    """The directory of a head, which outlives it."""

    files: Files
    path: str
    fsync: bool


class _Session:
    """The `peer` of a link that reads or writes a copy."""

    __slots__ = ("acked", "committed", "copy", "link", "tag", "to_disk", "unreported")

    def __init__(self, link: Link, copy: Copy, tag: Tag, to_disk: bool) -> None:
        self.link = link
        self.copy = copy
        self.tag = tag
        self.to_disk = to_disk
        self.committed = 0
        """The number of the last commit that the copy has, on disk too if required. It is acknowledged at once, unless
        a backup has paused that."""
        self.acked = 0
        self.unreported = 0

    @property
    def is_local(self) -> bool:
        return self.link.sock is not None and self.link.sock.family == socket.AF_UNIX


class _Peek(NamedTuple):
    """A copy as it was described to a link that may fetch it."""

    actor_id: bytes
    parts: list[Part]
    number: int


class StateReplica:
    """The copies of actor state on this node, and the sessions of their readers and writers. `candidates()` names the
    nodes that could be further replicas for this node's actors."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        info: NodeInfo,
        status: NodeStatus,
        candidates: Callable[[], h.ReplicaCandidates],
        directory: HeadDirectory | None,
    ) -> None:
        """Raises OSError if the `directory` cannot be listed."""
        self._reactor = reactor
        self._services = services
        self._info = info
        self._status = status
        self._candidates = candidates
        self.copies: dict[bytes, Copy] = {}
        self.sessions: dict[bytes, _Session] = {}
        self.room = MemoryRoom(self.copies.values())
        self._reserved_until_ms = 0.0
        self.on_added: Event[[bytes]] = Event()
        self.on_unused: Event[[bytes]] = Event()
        """The actor's copy has no reader or writer any more."""
        self._files: StateFiles | None = None
        self._loading = False
        self._peeks: dict[Link, _Peek] = {}
        self._pauses: dict[bytes, set[Link]] = {}
        self._rereading: set[bytes] = set()
        self._one_reread = trio.StrictFIFOLock()
        self._links: dict[Link, None] = {}
        self._watchers: dict[Link, str] = {}
        """The writers on this node, each with its `WatchCandidates.exposed`."""
        self._announced = h.ReplicaCandidates(())
        if directory is not None:
            self._open(directory)

    @property
    def is_in_use(self) -> bool:
        return bool(self.copies or self._watchers)

    def exposure(self) -> list[str]:
        """For each writer on this node: why no stable node has taken its state, if one has refused."""
        return list(self._watchers.values())

    def rows(self) -> list[dict[str, object]]:
        """The copies, for tools."""
        return [
            {"actor_id": actor_id.hex(), "size_bytes": copy.size_bytes, "in_use": actor_id in self.sessions}
            for actor_id, copy in self.copies.items()
        ]

    def gain_directory(self, directory: HeadDirectory) -> None:
        """Starts to use a directory on a head that had none. Its writers connect anew, and then have their copies
        written there."""
        self._open(directory)
        for link in list(self._links):
            link.close("this head has a directory now")
            self.on_closed(link, "")

    def _open(self, directory: HeadDirectory) -> None:
        from ftray.features.durable.node.state_files import (
            StateFiles,  # Few nodes need it, and each import delays `init`.
        )

        files = self._files = StateFiles(self._services, *directory, self._on_synced, self._on_write_failed)
        if stored := files.stored():
            self._loading = True
            self._services.start(self._load, files, stored)

    async def _load(self, files: StateFiles, stored: list[bytes]) -> None:
        loaded = []
        room_bytes = self._loadable_bytes()
        for actor_id in stored:
            loaded.append(await files.load(actor_id, self._reactor.draw(COPY_ID_BYTES), room_bytes))
            room_bytes -= loaded[-1].size_bytes
        with self._services.locked():
            for copy in loaded:
                self._add(copy)
                self.on_unused.emit(copy.actor_id)
            self._loading = False
            self.greet_all()

    def _add(self, copy: Copy) -> None:
        self.copies[copy.actor_id] = copy
        self.room.on_resized(0, copy.needed_bytes)
        self.on_added.emit(copy.actor_id)

    def drop(self, actor_id: bytes) -> None:
        """Deletes a copy that has no session."""
        copy = self.copies.pop(actor_id)
        self.room.on_resized(copy.needed_bytes, 0)
        copy.parts = []
        self._on_freed(copy.size_bytes)
        if self._files is not None:
            self._files.remove(actor_id)

    # --- room --------------------------------------------------------------------------------------------------------

    @property
    def budget_bytes(self) -> int:
        chosen = self._reactor.config.held_state_memory_bytes
        return chosen or state_memory_bytes(self._info.memory_bytes, self._info.arena_bytes)

    def _loadable_bytes(self) -> int:
        """Returns how much memory may be loaded from files. A file may be the only copy, so it may also take the memory
        that the object store could need."""
        return max(self.budget_bytes, state_memory_bytes(self._info.memory_bytes, 0)) - self.room.used_bytes

    def _on_freed(self, size_bytes: int) -> None:
        if size_bytes >= TRIM_BYTES:
            self._services.start(self._services.in_thread_when_possible, _trim_heap)

    def _growth_refusal(self, session: _Session, copy_bytes: int, added_bytes: int) -> str:
        """Why the session's copy may not grow; empty if it may. The sizes are as in `MemoryRoom.excess_bytes`."""
        limit = self._reactor.config.held_state_bytes_max
        if self.room.size_bytes + added_bytes > limit:
            return f"it would hold more than held_state_bytes_max ({limit:,}) of actor state"
        if copy_bytes <= SMALL_BYTES:
            return ""
        excess = self.room.excess_bytes(self.budget_bytes, copy_bytes, added_bytes, session.to_disk)
        return self._out_of_memory() if excess and not session.is_local else ""

    def _out_of_memory(self) -> str:
        return (
            f"its {self.budget_bytes >> 20:,} MiB of memory for actor state are too little: give it more memory, or "
            "set held_state_memory_bytes"
        )

    def _admit(self, session: _Session, size_bytes: int) -> str:
        """Returns why a new writer's state of this size is refused, if it is. Then it may make room for a retry."""
        if size_bytes <= SMALL_BYTES:
            return ""
        if not session.to_disk and not session.is_local and self._reactor.now_ms() < self._reserved_until_ms:
            return self._out_of_memory()
        if session.to_disk and self._files and (why := self._files.refusal(session.copy.actor_id, size_bytes)):
            return why
        added_bytes = size_bytes - session.copy.size_bytes
        why = self._growth_refusal(session, size_bytes, added_bytes) if added_bytes > 0 else ""
        if why and session.to_disk and 2 * size_bytes <= self.budget_bytes:
            self._make_room(self.room.excess_bytes(self.budget_bytes, size_bytes, added_bytes, to_disk=True))
        return why

    def _make_room(self, size_bytes: int) -> None:
        """Sends away the writers that can use other nodes. Their copies stay until their records have changed."""
        writers = (x for x in self.sessions.values() if x.tag[1] and x.copy.size_bytes > SMALL_BYTES)
        movable = sorted((x for x in writers if not x.to_disk and not x.is_local), key=lambda x: x.copy.size_bytes)
        if 0 < size_bytes <= sum(each.copy.size_bytes for each in movable):
            self._reserved_until_ms = self._reactor.now_ms() + RESERVED_MS
            while size_bytes > 0:
                session = movable.pop()
                size_bytes -= session.copy.size_bytes
                self.refuse(session.link, self._out_of_memory(), is_full=True)

    def _on_rewritten(self, session: _Session) -> None:
        """Accounts for a commit of several parts that has taken effect."""
        if not (replaced_bytes := self.room.extra_bytes.pop(session.link)):
            return
        for link, peek in self._peeks.items():
            if peek.actor_id == session.copy.actor_id:
                self.room.extra_bytes.setdefault(link, replaced_bytes)
        # What a thread has loaded is in another heap, which later commits do not reuse.
        if 3 * self.room.size_bytes > self.budget_bytes:
            self._on_freed(replaced_bytes)

    # --- links -------------------------------------------------------------------------------------------------------

    def accept(self, link: Link) -> StateReplica:
        self._links[link] = None
        self._greet(link)
        return self

    def greet_all(self) -> None:
        for link in self._links:
            self._greet(link)

    def _greet(self, link: Link) -> None:
        if not self._loading:
            info = self._info
            has_disk = self._files is not None
            link.send(h.ReplicaHello(info.node_id, info.address, has_disk, self._status.draining))

    def announce_candidates(self) -> None:
        if self._watchers and (candidates := self._candidates()) != self._announced:
            self._announced = candidates
            for link in self._watchers:
                link.send(candidates)

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is h.StatePart:
            self._on_part(link, message, payload)
        elif type(message) is h.WriteState and link.peer is None and message.serial > 0 and not self._loading:
            self._on_write(link, message)
        elif type(message) is h.ReadState and not self._loading:
            self._on_read(link, message)
        elif type(message) is h.PeekState and link.peer is None and not self._loading:
            self._on_peek(link, message)
        elif type(message) is h.WatchCandidates:
            self.announce_candidates()
            self._watchers[link], self._announced = message.exposed, self._candidates()
            link.send(self._announced)
        else:
            raise ProtocolError(f"a state replica does not accept {type(message).__name__} here")

    def on_closed(self, link: Link, reason: str) -> None:
        self._links.pop(link, None)
        self._watchers.pop(link, None)
        self.room.extra_bytes.pop(link, None)
        if (peek := self._peeks.pop(link, None)) is not None:
            self._resume(peek.actor_id, link)
        session: _Session | None = link.peer
        link.peer = None  # A cycle would keep the copy in memory.
        if session is not None and self.sessions.get(session.copy.actor_id) is session:
            copy = session.copy
            del self.sessions[copy.actor_id]
            self.room.on_resized(copy.needed_bytes, copy.size_bytes)
            staged_bytes = copy.used_bytes - copy.size_bytes
            copy.abort()
            self._on_freed(staged_bytes)
            self.on_unused.emit(copy.actor_id)

    def refuse(self, link: Link, reason: str, fenced: bool = False, is_full: bool = False) -> None:
        link.send(h.ReplicaRefusal(reason, fenced, is_full))
        link.close(reason)
        self.on_closed(link, reason)

    def _begin(self, link: Link, copy: Copy, tag: Tag, to_disk: bool = False) -> bool:
        """Gives a link exclusive access to a copy, unless the link is fenced."""
        if len(tag[0]) != RANK_BYTES:
            raise ProtocolError("the rank of a durable actor's reader or writer is invalid")
        if tag < copy.fence:
            self.refuse(link, SUPERSEDED, fenced=tag[0] < copy.fence[0])
            return False
        former = self.sessions.get(copy.actor_id)
        if former is not None:
            self.refuse(former.link, SUPERSEDED, fenced=former.tag[0] < tag[0])
        if copy.actor_id not in self.copies:  # It is new, or was empty and has gone with that session.
            self._add(copy)
        copy.admit(tag)
        link.peer = self.sessions[copy.actor_id] = _Session(link, copy, tag, to_disk)
        return True

    # --- reading -----------------------------------------------------------------------------------------------------

    def _on_read(self, link: Link, message: h.ReadState) -> None:
        copy = self.copies.get(message.actor_id)
        if message.fetch != (link.peer is not None) or (message.fetch and not link.peer.copy.parts):
            raise ProtocolError("a reader must ask for a copy once, and fetch only one that exists")
        if message.fetch:
            _send(link, link.peer.copy.parts.copy(), link.peer.copy.number)
        elif copy is None:
            link.send(h.StateFound())
        elif (former := self.sessions.get(copy.actor_id)) is not None and former.tag == (message.rank, 0):
            # One reader has reached this node at two addresses, or has come back. Neither link may end the other.
            link.peer = _Session(link, copy, former.tag, False)
            link.send(_describe(copy))
        elif self._begin(link, copy, (message.rank, 0)):
            link.send(_describe(copy))
            if copy.problem and self._files is not None and copy.actor_id not in self._rereading:
                self._rereading.add(copy.actor_id)
                self._services.start(self._reread, self._files, copy)

    async def _reread(self, files: StateFiles, copy: Copy) -> None:
        """Reads an unreadable file again. The disk may have recovered, or someone has repaired the file. The next
        reader then finds the state."""
        async with self._one_reread:
            found = await files.read(copy.actor_id, copy.copy_id, self._loadable_bytes())
            with self._services.locked():
                self._rereading.discard(copy.actor_id)
                has_writer = copy.fence[1] > 0
                if found.parts and copy.problem and not has_writer and self.copies.get(copy.actor_id) is copy:
                    copy.recover(found)
                    self.room.on_resized(0, copy.size_bytes)

    def _on_peek(self, link: Link, message: h.PeekState) -> None:
        copy = self.copies.get(message.actor_id)
        peek = self._peeks.get(link)
        if message.fetch != (peek is not None):
            raise ProtocolError("a reader must ask for a copy once, and fetch only one that exists")
        if peek is not None:
            self._resume(peek.actor_id, link)
            _send(link, peek.parts, peek.number)
            return
        link.send(h.StateFound() if copy is None else _describe(copy))
        if copy is not None and copy.parts:
            self._peeks[link] = _Peek(copy.actor_id, copy.parts.copy(), copy.number)
            if message.pause:
                self._pauses.setdefault(copy.actor_id, set()).add(link)
                self._reactor.call_later(h.PAUSE_MAX_MS, partial(self._resume, copy.actor_id, link))

    def _resume(self, actor_id: bytes, link: Link) -> None:
        links = self._pauses.get(actor_id, set())
        links.discard(link)
        if not links and self._pauses.pop(actor_id, None) is not None:
            if (session := self.sessions.get(actor_id)) is not None and session.committed > session.acked:
                self._acknowledge(session, session.committed)

    # --- writing -----------------------------------------------------------------------------------------------------

    def _on_write(self, link: Link, message: h.WriteState) -> None:
        if not 0 < len(message.actor_id) <= ACTOR_ID_BYTES_MAX or (message.to_disk and self._files is None):
            raise ProtocolError("a writer names an invalid actor, or a disk that this node has not offered")
        copy = self.copies.get(message.actor_id) or Copy(message.actor_id, self._reactor.draw(COPY_ID_BYTES))
        if not self._begin(link, copy, (message.rank, message.serial), message.to_disk):
            return
        if why := self._admit(link.peer, message.size_bytes):
            self.refuse(link, why, is_full=True)
        else:
            link.send(h.WriteAccepted(copy.copy_id))

    def _on_part(self, link: Link, message: h.StatePart, payload: bytes | bytearray) -> None:
        session: _Session | None = link.peer
        has_data = message.flags or payload
        if not (has_data or message.number):
            _answer_ping(link)
            return
        if session is None or not session.tag[1]:
            raise ProtocolError("a part of an actor's state must follow WriteState")
        copy = session.copy
        room = self.room
        before = copy.needed_bytes
        try:
            if has_data:
                copy.stage(message.flags, payload)
            needed = copy.needed_bytes
            why = self._growth_refusal(session, needed, needed - before) if needed > before else ""
            parts = copy.commit(message.number) if message.number and not why else None
        except ValueError as error:
            raise ProtocolError(str(error)) from None
        if (after := needed if parts is None else copy.size_bytes) != before:
            room.on_resized(before, after)
        if parts is None:
            why = self._account_incomplete(session, needed, why)
        elif link in room.extra_bytes:
            self._on_rewritten(session)
        if why:
            self.refuse(link, why, is_full=True)
        elif parts is not None and not session.to_disk:
            self._acknowledge(session, message.number)
        else:
            self._report_progress(session, len(payload))
            if parts is not None and self._files is not None:
                self._files.write(copy, parts)

    def _account_incomplete(self, session: _Session, needed_bytes: int, refusal: str) -> str:
        """Counts the memory of a commit that lacks parts. Returns a refusal for lack of memory, or else `refusal`."""
        self.room.extra_bytes[session.link] = session.copy.used_bytes - needed_bytes
        if needed_bytes > SMALL_BYTES and self.room.used_bytes > self.budget_bytes and not session.is_local:
            return self._out_of_memory()
        return refusal

    def _report_progress(self, session: _Session, received_bytes: int) -> None:
        session.unreported += received_bytes
        if session.unreported >= PROGRESS_BYTES:
            session.unreported = 0
            session.link.send(h.StateAck(session.acked))

    def _acknowledge(self, session: _Session, number: int) -> None:
        session.committed = number
        if session.copy.actor_id not in self._pauses:
            session.acked = number
            session.link.send(h.StateAck(number))

    def _writer(self, copy: Copy, tag: Tag) -> _Session | None:
        session = self.sessions.get(copy.actor_id)
        return session if session is not None and session.copy is copy and session.tag == tag else None

    def _on_synced(self, copy: Copy, tag: Tag, number: int) -> None:
        if (session := self._writer(copy, tag)) is not None:
            self._acknowledge(session, number)

    def _on_write_failed(self, copy: Copy, tag: Tag, reason: str) -> None:
        if (session := self._writer(copy, tag)) is not None:
            self.refuse(session.link, reason)


def _answer_ping(link: Link) -> None:
    session: _Session | None = link.peer
    link.send(h.StateAck(session.acked if session is not None else 0))


def _send(link: Link, parts: list[Part], number: int) -> None:
    from ftray.features.durable.replication.part_stream import (
        PartStream,  # Few nodes need it, and each import delays `init`.
    )

    PartStream(link).send(parts, number)


def _describe(copy: Copy) -> h.StateFound:
    if not copy.parts:
        return h.StateFound(problem=copy.problem)
    return h.StateFound(copy.copy_id, *copy.tag, copy.number)
