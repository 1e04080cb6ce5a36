"""What arrives from other processes: frames, handshakes, messages, sockets that are handed over, objects."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from typing import Any
from zlib import crc32

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.base.wire import frames as f
from ftray.base.wire import handshake as h
from ftray.base.wire import messages as m
from ftray.base.wire.handover import Arrivals
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.exceptions import FtrayError, ProtocolError
from ftray.gcs import codec
from ftray.gcs.raft import messages as raft_messages
from ftray.gcs.state.namespaces import Namespace
from ftray.raylet.objects import chunk_protocol as p
from ftray.raylet.objects import transfers as t
from ftray.raylet.objects.partial_object import Fetch, PartialObject
from ftray.store.same_machine import PLACE


def chunks(data: bytes, sizes: bytes) -> Iterator[bytes]:
    """The data as it may arrive: cut into pieces of these sizes, again and again."""
    at = turn = 0
    while at < len(data):
        size = 1 + (sizes[turn % len(sizes)] if sizes else 0)
        yield data[at : at + size]
        at += size
        turn += 1


# --- frames -----------------------------------------------------------------------------------------------------------

FRAME_BYTES_MAX = 1 << 16


def _decoded(arriving: Iterator[bytes]) -> tuple[list[tuple[bytes, bytes]], str, int]:
    """The frames, the error that ended them, and the bytes that are left."""
    decoder = f.FrameDecoder(FRAME_BYTES_MAX)
    found = []
    try:
        for data in arriving:
            for header, payload in decoder.feed(data):
                found.append((header, bytes(payload)))
    except ProtocolError as error:
        return found, str(error), 0
    return found, "", decoder.pending_bytes


def frames(data: bytes) -> None:
    """Frames are the same however the stream was cut, and no byte is lost."""
    large, f.LARGE_BYTES = f.LARGE_BYTES, 16  # so that short inputs reach all of it
    try:
        sizes, stream = data[:4], data[4:]
        whole = _decoded(iter([stream]))
        assert _decoded(chunks(stream, sizes)) == whole
        found, error, pending = whole
        taken = b"".join(f.encode_frame(header, len(payload)) + payload for header, payload in found)
        assert stream.startswith(taken) and (error or len(taken) + pending == len(stream))
    finally:
        f.LARGE_BYTES = large


def frames_seeds() -> list[bytes]:
    stream = f.encode_frame(b"h" * 20, 40) + b"p" * 40 + f.encode_frame(b"", 0) + f.encode_frame(b"h", 3) + b"abc"
    return [b"\7\0\30\3" + stream, b"\0\0\0\0" + stream * 2, b"abcd" + b"\xff" * 8]


# --- handshake --------------------------------------------------------------------------------------------------------

TOKEN = b"token"
CLUSTER = b"c" * 16
PROCESS = b"p" * 16


def _told(side: h.ClientHandshake | h.ServerHandshake, data: bytes, sizes: bytes) -> bytes | None:
    """What a side answers; None if it refuses."""
    try:
        return b"".join([side.receive(chunk) for chunk in chunks(data, sizes)])
    except FtrayError:
        return None


def handshake(data: bytes) -> None:
    """Whoever does not say the right thing does not get in. The input changes a true conversation, and cuts it."""
    asked = data[:1] == b"\1"
    sizes = data[1:3]
    change = data[3:]
    said = [0]

    def changed(true: bytes) -> bytes:
        """The bytes, each with what the input has for it."""
        part = change[said[0] : said[0] + len(true)]
        said[0] += len(true)
        return bytes([byte ^ other for byte, other in zip(true, part)]) + true[len(part) :]

    client = h.ClientHandshake(TOKEN, h.ROLE_TASK, CLUSTER, b"n" * 32, PROCESS if asked else b"")
    server = h.ServerHandshake(TOKEN, CLUSTER, b"s" * 32)
    true_hello = client.greet()
    hello = changed(true_hello)
    challenge = _told(server, hello, sizes)
    if challenge is None:
        assert not server.done and (server.refusal or hello[:4] != h.MAGIC)  # strangers get no answer
        return
    proof = _told(client, changed(challenge), sizes)
    if proof is None:
        assert not client.done
        return
    sent = changed(proof)
    verdict = _told(server, sent, sizes)
    if not server.done:
        return
    assert verdict is not None
    assert hello == true_hello
    assert (server.role, sent[:32]) == (h.ROLE_TASK, proof[:32])
    assert server.process == sent[32 : 32 + len(server.process)]


def handshake_seeds() -> list[bytes]:
    return [b"\0\0\0", b"\1\5\77", b"\0\377\377" + bytes(76) + b"\1", b"\1\377\377" + bytes(144) + b"\1" * 40]


# --- messages ---------------------------------------------------------------------------------------------------------


def messages(data: bytes) -> None:
    """What is a message is the same one when it is said again; the first byte says to whom."""
    kind = data[:1]
    body = data[1:]
    if kind == b"\0":
        _again(m.decode, m.encode, body)
    elif kind == b"\1":
        checked = crc32(body).to_bytes(4, "little") + body
        _again(raft_messages.decode, raft_messages.encode, checked)
    elif kind == b"\2":
        try:
            tables, changes = codec.decode_changes(body)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return
        codec.encode_changes(changes, tables)
    else:
        parse_process_endpoint(body.decode("utf-8", "replace"))


def _again(decode: Any, encode: Any, data: bytes) -> None:
    try:
        message = decode(data)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return
    said = encode(message)
    assert encode(decode(said)) == said


def messages_seeds() -> list[bytes]:
    from ftray.gcs.state.tables import Change, KvRecord, Table

    change = Change(3, Table.KV, b"k", KvRecord(Namespace("ns"), b"k", b"v"))
    said = [
        m.LeaseDemand(1, 2), m.ToolQuery(1, "stack", {"a": [1, None, {"b": 2.5}]}), m.GetDeathCause(1, b"w" * 16),
        m.WorkerAssigned(b"job", ("/x",), "/y", "ns", "", 1.5, {"A": "b"}, (0, "GPU-1")), m.Registered(
            b"n", b"j", b"c", 1, ("tcp:h:1",), "/s", {"CPU": 1.0}),
    ]  # fmt: skip
    vote = raft_messages.encode(raft_messages.VoteRequest(1, 2, 3))[4:]
    append = raft_messages.encode(raft_messages.Append(1, 2, 3, 4, 5, ((b"x", 6, 7),)))[4:]
    return [
        *[b"\0" + m.encode(each) for each in said], b"\1" + vote, b"\1" + append,
        b"\2" + codec.encode_changes([change], [Table.KV]), b"\3tcp:h:1;00ff;unix:/x",
    ]  # fmt: skip


# --- sockets that are handed over -------------------------------------------------------------------------------------


class _Reactor:
    """As much of one as `Arrivals` needs."""

    def __init__(self) -> None:
        self.adopted: list[tuple[socket.socket, int]] = []
        self.watched = True

    def adopt(self, sock: socket.socket, role: int, accept: Any) -> None:
        self.adopted.append((sock, role))

    def authenticate(self, sock: socket.socket, accept: Any, begins_with_tls: bool) -> None:
        self.adopt(sock, 0, accept)

    def unwatch(self, fd: int) -> None:
        self.watched = False


def handover(data: bytes) -> None:
    """Whatever a node sends, no descriptor is lost, and each socket has its role. Two bytes are one sending."""
    reactor: Any = _Reactor()
    arrivals = Arrivals(reactor, lambda link: None)
    ours, theirs = socket.socketpair()
    sent, other = socket.socketpair()
    before = len(os.listdir("/proc/self/fd"))
    try:
        ours.setblocking(False)
        for count, role in zip(data[: 2 * 20 : 2], data[1 : 2 * 20 : 2]):
            fds = [sent.fileno()] * (count % 4)
            roles = bytes([role]) * (1 + count // 4 % 4)
            socket.send_fds(theirs, [roles], fds) if fds else theirs.send(roles)
        theirs.close()
        while reactor.watched:
            arrivals._on_readable(ours)
        ours.close()  # as the real `unwatch` does
        for sock, _ in reactor.adopted:
            sock.close()
        assert len(os.listdir("/proc/self/fd")) == before - 2, "a descriptor was lost"
    finally:
        for sock in (ours, theirs, sent, other):
            sock.close()


def handover_seeds() -> list[bytes]:
    return [b"\1\3", b"\1\3\1\4\1\3", b"\0\3\1\4", b"\3\3", b"\1\0", b"\5\3\16\2"]


# --- objects of other nodes -------------------------------------------------------------------------------------------


class _Arena:
    """As much of one as a fetch needs."""

    def __init__(self, size: int) -> None:
        self.data = bytearray(size)

    def write_view(self, offset: int, size: int, fresh: bool = False) -> memoryview:
        return memoryview(self.data)[offset : offset + size]


class _Stream:
    """What another node sends, as `raylet/objects/socket_stream.py` would deliver it."""

    def __init__(self, data: bytes) -> None:
        self.sock = self
        self.closed = False
        self._data = data
        self._at = 0

    async def receive_into(self, view: memoryview, following_bytes: int = 0) -> None:
        part = self._data[self._at : self._at + view.nbytes]
        if len(part) < view.nbytes:
            raise OSError("the connection was closed")
        view[:] = part
        self._at += len(part)

    async def receive_exactly(self, count: int, following_bytes: int = 0) -> bytes:
        data = bytearray(count)
        await self.receive_into(memoryview(data))
        return bytes(data)

    def checksum(self, data: bytes | memoryview) -> int:
        return xxh3_64_intdigest(data)

    async def send_all(self, data: bytes) -> None:
        pass

    def close(self) -> None:
        self.closed = True


class _Transfers(t.Transfers):
    """Without a reactor, and without access to the memory of other processes."""

    def __init__(self, arena: Any, copies: bool) -> None:
        self._arena = arena
        self._copies = copies
        self._idle = {}

    async def _copy(self, stream: Any, place: Any, address: str, arriving: PartialObject) -> bool:
        return self._copies


SIZE = 24


def transfers(data: bytes) -> None:
    """What has come of an object is what the pieces had in them, undamaged. Where a checksum is nearly right it is made
    so."""
    arena = _Arena(SIZE + 8)
    stream = _Stream(_summed(data[1:]))
    moving: Any = _Transfers(arena, data[:1] == b"\1")
    arriving = PartialObject(Fetch(1, "tcp:h:1", b"o" * 20, SIZE, 4, node_id=b"h" * 16), arena, None)  # type: ignore[arg-type]
    asking = moving._fetch_over(stream, "tcp:h:1", arriving)
    try:
        asking.send(None)
    except StopIteration as end:
        assert not stream.closed
        if end.value:
            assert arriving.plan.whole or moving._copies
        else:
            assert arriving.plan.asks != arriving.plan.origin
    except OSError, t._UnusableDataError:
        pass
    else:
        raise AssertionError("it waits for something")
    assert (moving._idle["tcp:h:1"] == [stream]) is not stream.closed
    have = arriving.plan.have
    assert not have or bytes(arena.data[4 : 4 + have]) == _body(stream._data)[:have]
    assert not any(arena.data[:4]) and not any(arena.data[-4:])


def _summed(data: bytes) -> bytes:
    """The answer with right checksums, where there are pieces with a checksum of zeros."""
    out = bytearray(data)
    at = p.ANSWER.size
    if data[:1] == bytes([p.SHARED]):
        at += PLACE.size
    while at + p.CHUNK.size <= len(data):
        length, checksum = p.CHUNK.unpack_from(data, at)
        body = data[at + p.CHUNK.size : at + p.CHUNK.size + length]
        if not checksum:
            p.CHUNK.pack_into(out, at, length, xxh3_64_intdigest(body))
        at += p.CHUNK.size + length
    return bytes(out)


def _body(data: bytes) -> bytes:
    """What the pieces of an answer have in them, together."""
    at = p.ANSWER.size + (PLACE.size if data[0] == p.SHARED else 0)
    body = b""
    while at + p.CHUNK.size <= len(data) and len(body) < SIZE:
        length, _ = p.CHUNK.unpack_from(data, at)
        at += p.CHUNK.size
        body += data[at : at + length]
        at += length
    return body


def transfers_seeds() -> list[bytes]:
    chunks = b"".join(p.CHUNK.pack(length, 0) + b"x" * length for length in (10, 14))
    present = p.ANSWER.pack(p.PRESENT, SIZE, 1)
    shared = p.ANSWER.pack(p.SHARED, SIZE, 1) + bytes(PLACE.size)
    return [
        b"\0" + present + chunks + b"\1", b"\0" + present + chunks + b"\0", b"\0" + present + chunks[:-1],
        b"\0" + p.ANSWER.pack(p.ABSENT, 0, 0), b"\0" + p.ANSWER.pack(p.OTHER, SIZE, 0),
        b"\0" + p.ANSWER.pack(p.ELSEWHERE, SIZE, 2) + b"n" * 16, b"\1" + shared, b"\0" + shared + chunks + b"\1",
    ]  # fmt: skip
