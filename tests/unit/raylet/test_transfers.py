"""The bytes of objects from node to node: what arrives is what was there, or an error that says why not."""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from support.processes import wait_until
from support.service_thread import ServiceThread
from xxhash import xxh3_64_intdigest

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire.handshake import NONCE_BYTES, ServerHandshake, cluster_id_of
from ftray.base.wire.reactor import Reactor
from ftray.raylet.objects import transfers
from ftray.raylet.objects.chunk_protocol import ANSWER, CHUNK, ELSEWHERE, PRESENT, RECEIVED, REQUEST, SHARED
from ftray.raylet.objects.partial_object import Fetch
from ftray.raylet.objects.transfers import Fetched, Incoming, Redirect, Requested, Sent, Source, Transfers
from ftray.store.arena import Arena
from ftray.store.same_machine import PLACE, ArenaAddress

TOKEN = b"token" * 8
SIZE = 3_500_000
STORE = 16 << 20
OBJECT = b"o" * 20


class Node:
    """Transfers with an arena, and a port of its own."""

    def __init__(self, talk: Callable[[socket.socket], None] | None = None, host: str = "127.0.0.2") -> None:
        """The `host` that others connect from has another address: they take each other for different machines."""
        self.arena = Arena.create(STORE)
        self.node_id = os.urandom(16)
        self.loop = ServiceThread(Reactor(Config(), TOKEN, cluster_id_of(TOKEN)))
        self.events: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.addresses: dict[bytes, str] = {}
        self.transfers = self.loop.proxy(
            Transfers(
                self.loop.reactor,
                self.loop.services,
                self.arena,
                self.node_id,
                self.events.put,
                self.addresses.get,
                serve_slices=None,
            )
        )
        self.talk = talk
        self.listener = socket.create_server((host, 0))
        self.address = f"tcp:{host}:{self.listener.getsockname()[1]}"
        self.numbers = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            try:
                sock, _ = self.listener.accept()
            except OSError:
                return
            handshake = ServerHandshake(TOKEN, cluster_id_of(TOKEN), os.urandom(NONCE_BYTES))
            while not handshake.done and (said := sock.recv(1)):
                sock.sendall(handshake.receive(said))
            if not handshake.done:
                sock.close()
                continue
            sock.setblocking(self.talk is not None)
            (self.talk or self.transfers.serve)(sock)

    def next(self) -> Any:
        return self.events.get(timeout=20)

    def fetch(self, other: Node, offset: int = 0, size: int = SIZE, path: str = "") -> None:
        self.numbers += 1
        self.transfers.fetch(Fetch(self.numbers, other.address, OBJECT, size, offset, path, other.node_id))

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.loop.close()
        self.transfers.component.close()
        self.arena.close()


@pytest.fixture
def here() -> Iterator[Node]:
    node = Node()
    yield node
    node.close()


@pytest.fixture
def there() -> Iterator[Node]:
    node = Node()
    yield node
    node.close()


def stored(node: Node, offset: int) -> bytes:
    """A copy of an object's bytes, which compares a hundred times as fast as a memoryview."""
    return bytes(node.arena.write_view(offset, SIZE))


def bytes_of(number: int, size: int = SIZE) -> bytes:
    return bytes([number % 251 + 1]) * size


def test_sent_is_reported_only_when_the_receiver_has_all_data(here: Node, there: Node) -> None:
    """The kernel sends from where the bytes lie, and may do so late."""
    for number in range(60):
        there.arena.write_view(0, SIZE)[:] = bytes_of(number)
        here.fetch(there)
        asked = there.next()
        assert isinstance(asked, Requested) and asked.object_id == OBJECT and asked.node_id == here.transfers._node_id
        there.transfers.send(asked.number, Source(SIZE))
        assert there.next() == Sent(asked.number)
        there.arena.write_view(0, SIZE)[:] = bytes(SIZE)
        assert here.next() == Fetched(number + 1)
        assert stored(here, 0) == bytes_of(number)


def test_a_system_without_sendfile_reads_and_sends(here: Node, there: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(system, "sendfile", refused)
    there.arena.write_view(0, SIZE)[:] = os.urandom(SIZE)
    here.fetch(there)
    there.transfers.send(there.next().number, Source(SIZE))
    assert there.next() == Sent(1)
    assert here.next() == Fetched(1)
    assert stored(here, 0) == stored(there, 0)


def test_neighbours_copy_from_memory_to_memory(here: Node) -> None:
    near = Node(host="127.0.0.1")
    for number in range(10):
        near.arena.write_view(4096, SIZE)[:] = bytes_of(number)
        here.fetch(near, offset=100 * number)
        near.transfers.send(near.next().number, Source(SIZE, 4096))
        assert near.next() == Sent(number + 1)
        near.arena.write_view(4096, SIZE)[:] = bytes(SIZE)
        assert here.next() == Fetched(number + 1)
        assert stored(here, 100 * number) == bytes_of(number)
    assert here.transfers._neighbours
    here.transfers.abandon_node(near.address)
    here.fetch(near)
    near.transfers.send(near.next().number, None)
    assert "no copy" in here.next().error and not here.transfers._neighbours
    near.close()


def test_a_neighbour_with_inaccessible_memory_uses_the_socket(here: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is in another container, say."""
    near = Node(host="127.0.0.1")
    real = transfers.pack_arena_address
    monkeypatch.setattr(transfers, "pack_arena_address", lambda fd, offset: bytes(4) + real(fd, offset)[4:])
    near.arena.write_view(0, SIZE)[:] = bytes_of(3)
    here.fetch(near)
    near.transfers.send(near.next().number, Source(SIZE))
    assert here.next() == Fetched(1)
    assert stored(here, 0) == bytes_of(3) and not here.transfers._neighbours
    near.close()


@pytest.mark.parametrize("found", ["another arena", "a mapped arena", "a pipe"])
def test_a_twin_machine_sends_over_the_socket(here: Node, monkeypatch: pytest.MonkeyPatch, found: str) -> None:
    """The sender's pid and descriptor lead to something else on this machine."""
    twin = Node(host="127.0.0.1")
    real = transfers.pack_arena_address
    pipe, writer = os.pipe()
    os.close(writer)
    place = ArenaAddress(*PLACE.unpack(real(twin.arena.fd, 0)))._replace(
        fd=pipe if found == "a pipe" else here.arena.fd
    )
    if found == "a mapped arena":
        here.transfers._neighbours[twin.address] = transfers.Neighbour(
            ArenaAddress(*PLACE.unpack(real(here.arena.fd, 0)))
        )
    monkeypatch.setattr(transfers, "pack_arena_address", lambda fd, offset: PLACE.pack(*place))
    twin.arena.write_view(0, SIZE)[:] = bytes_of(3)
    here.fetch(twin, offset=SIZE)
    twin.transfers.send(twin.next().number, Source(SIZE))
    assert here.next() == Fetched(1)
    assert stored(here, SIZE) == bytes_of(3)
    twin.close()
    os.close(pipe)


def test_only_network_failures_make_a_source_unreachable(here: Node, there: Node, tmp_path: Path) -> None:
    resets = Node(talk=socket.socket.close)
    here.fetch(resets)
    assert here.next().unreachable
    resets.close()
    here.fetch(resets)
    assert here.next().unreachable
    (tmp_path / "file").touch()
    here.fetch(there, path=str(tmp_path / "file" / "object"))
    there.transfers.send(there.next().number, Source(SIZE))
    failed = here.next()
    assert failed.error and not failed.unreachable


@pytest.mark.parametrize("name", ["missing", "truncated"])
def test_an_unreadable_file_is_reported_as_damaged(here: Node, there: Node, tmp_path: Path, name: str) -> None:
    (tmp_path / "truncated").write_bytes(b"x")
    here.fetch(there)
    there.transfers.send(there.next().number, Source(SIZE, path=str(tmp_path / name)))
    assert there.next() == Sent(1, damaged=True)
    assert here.next().error


def test_an_absent_object_is_reported_and_keeps_the_connection(here: Node, there: Node) -> None:
    for _ in range(3):
        here.fetch(there)
        there.transfers.send(there.next().number, None)
        news = here.next()
        assert "no copy" in news.error and not news.unreachable
        assert [here.transfers.take_progress() for _ in range(2)] == [{there.address}, set()]


def test_files_go_into_memory_and_memory_into_files(here: Node, there: Node, tmp_path: Path) -> None:
    spilled = tmp_path / "spilled"
    spilled.write_bytes(bytes_of(7))
    here.fetch(there, offset=4096)
    there.transfers.send(there.next().number, Source(SIZE, path=str(spilled), checksum=xxh3_64_intdigest(bytes_of(7))))
    assert here.next() == Fetched(1)
    assert stored(here, 4096) == bytes_of(7)
    there.next()
    there.arena.write_view(0, SIZE)[:] = bytes_of(8)
    here.fetch(there, path=str(tmp_path / "new" / "file"))
    there.transfers.send(there.next().number, Source(SIZE))
    assert here.next() == Fetched(2, xxh3_64_intdigest(bytes_of(8)))
    assert (tmp_path / "new" / "file").read_bytes() == bytes_of(8)


def test_a_damaged_file_does_not_count_as_a_copy(here: Node, there: Node, tmp_path: Path) -> None:
    spilled = tmp_path / "spilled"
    spilled.write_bytes(bytes_of(7))
    here.fetch(there)
    there.transfers.send(there.next().number, Source(SIZE, path=str(spilled), checksum=1))
    news = here.next()
    assert "damaged" in news.error


def test_a_cancelled_fetch_ends(here: Node, there: Node) -> None:
    here.fetch(there)
    asked = there.next()
    here.transfers.cancel(1)
    assert "cancelled" in here.next().error
    there.transfers.send(asked.number, Source(SIZE))
    assert there.next() == Sent(asked.number)


def test_connections_to_a_dead_node_are_closed(here: Node, there: Node) -> None:
    here.fetch(there)
    there.transfers.send(there.next().number, None)
    assert "no copy" in here.next().error
    (kept,) = here.transfers._idle[there.address]
    here.transfers.abandon_node(there.address)
    assert kept.sock.fileno() == -1 and there.address not in here.transfers._idle


def test_a_fetch_cancelled_before_it_starts_ends_once(here: Node, there: Node) -> None:
    real = here.transfers.component
    here.numbers = 1
    here.loop.call(
        lambda: (real.fetch(Fetch(1, there.address, OBJECT, SIZE, 0, node_id=there.node_id)), real.cancel(1))
    )
    here.fetch(there)
    assert here.next().number == 1
    there.transfers.send(there.next().number, None)
    assert here.next().number == 2


def chunk(data: bytes, length: int | None = None, checksum: int | None = None) -> bytes:
    return (
        CHUNK.pack(len(data) if length is None else length, xxh3_64_intdigest(data) if checksum is None else checksum)
        + data
    )


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (b"", "closed"),
        (ANSWER.pack(PRESENT, 99, 0), "99 bytes instead of 10"),
        (ANSWER.pack(PRESENT, 10, 0) + chunk(b"12345")[:-1], "closed"),
        (ANSWER.pack(PRESENT, 10, 0) + chunk(b"1234567890a"), "a chunk of 11 bytes where 10 are missing"),
        (ANSWER.pack(ELSEWHERE, 10, 1) + bytes(16), "it was redirected to a node that it had already tried"),
        (ANSWER.pack(PRESENT, 10, 0) + chunk(b"", 0), "a chunk of 0 bytes"),
        (ANSWER.pack(PRESENT, 10, 0) + chunk(b"x" * 10, 1 << 31), "a chunk of 2,147,483,648 bytes where 10"),
        (ANSWER.pack(PRESENT, 10, 0) + chunk(b"x" * 10, checksum=5), "damaged"),
    ],
)
def test_a_malformed_reply_fails_the_fetch(here: Node, answer: bytes, said: str) -> None:
    def talk(sock: socket.socket) -> None:
        with sock, contextlib.suppress(OSError):
            sock.recv(16 + REQUEST.size, socket.MSG_WAITALL)  # who asks, and for what
            sock.sendall(answer)
            sock.shutdown(socket.SHUT_WR)
            sock.recv(1)

    liar = Node(talk)
    here.arena.write_view(0, 100)[:] = b"." * 100
    here.fetch(liar, size=10, offset=50)
    assert said in here.next().error
    assert here.arena.write_view(0, 50) == b"." * 50 and here.arena.write_view(60, 40) == b"." * 40
    liar.close()


# --- sources that are lost, and others that have a part ---------------------------------------------------------------


class ScriptedSource:
    """A node that has all of an object, and says as much of it as the test wants, on one connection after another."""

    def __init__(self, value: bytes) -> None:
        self.value = value
        self.asked: queue.Queue[tuple[socket.socket, tuple[Any, ...]]] = queue.Queue()
        self.node = Node(self.talk)

    def talk(self, sock: socket.socket) -> None:
        sock.recv(16, socket.MSG_WAITALL)
        self.asked.put((sock, REQUEST.unpack(sock.recv(REQUEST.size, socket.MSG_WAITALL))))

    def answer(self) -> tuple[socket.socket, int]:
        """The next connection, and from where on it wants the object."""
        sock, (_, start, digest, origin, _, _) = self.asked.get(timeout=20)
        assert origin == self.node.node_id
        assert digest == (xxh3_64_intdigest(self.value[:start]) if start else 0)
        sock.sendall(ANSWER.pack(PRESENT, len(self.value), 1))
        return sock, start

    def send_rest(self, sock: socket.socket, start: int) -> None:
        for at in range(start, SIZE, HALF):
            sock.sendall(chunk(self.value[at : at + HALF]))
        sock.sendall(b"\1")
        assert sock.recv(1) == RECEIVED


@pytest.fixture
def scripted() -> Iterator[ScriptedSource]:
    made = ScriptedSource(os.urandom(SIZE))
    yield made
    made.node.close()


HALF = 1_000_000


@pytest.mark.parametrize("into_file", [False, True])
def test_a_fetch_resumes_after_a_broken_connection(
    here: Node, scripted: ScriptedSource, tmp_path: Path, into_file: bool
) -> None:
    path = tmp_path / "new"
    here.fetch(scripted.node, offset=4096, path=str(path) if into_file else "")
    sock, start = scripted.answer()
    assert start == 0
    with sock:
        sock.sendall(chunk(scripted.value[:HALF]) + chunk(scripted.value[HALF : 2 * HALF])[:99])
    sock, start = scripted.answer()
    assert start == HALF
    with sock:
        scripted.send_rest(sock, start)
    assert here.next() == Fetched(1, xxh3_64_intdigest(scripted.value) if into_file else 0)
    assert (path.read_bytes() if into_file else stored(here, 4096)) == scripted.value


@pytest.mark.parametrize("same", [True, False])
def test_a_fetch_resumes_from_another_node_with_the_same_value(
    here: Node, there: Node, scripted: ScriptedSource, same: bool
) -> None:
    here.fetch(scripted.node)
    for _ in range(2):
        sock, start = scripted.answer()
        with sock:
            if not start:
                sock.sendall(chunk(scripted.value[:HALF]))
    lost = here.next()
    assert lost.kept and "closed" in lost.error
    there.arena.write_view(0, SIZE)[:] = scripted.value if same else bytes(SIZE)
    here.transfers.fetch(Fetch(1, there.address, OBJECT, SIZE, 0, node_id=there.node_id))
    there.transfers.send(there.next().number, Source(SIZE))
    assert there.next() == Sent(1)
    news = here.next()
    if same:
        assert news == Fetched(1) and stored(here, 0) == scripted.value
    else:
        assert news.cancelled and "another value" in news.error


def test_a_paused_fetch_does_not_resume_after_cancellation(here: Node, there: Node, scripted: ScriptedSource) -> None:
    here.fetch(scripted.node)
    for _ in range(2):
        sock, start = scripted.answer()
        with sock:
            if not start:
                sock.sendall(chunk(scripted.value[:HALF]))
    assert here.next().kept
    here.transfers.cancel(1)
    here.transfers.fetch(Fetch(1, there.address, OBJECT, SIZE, 0, node_id=there.node_id))
    assert here.next().cancelled
    here.fetch(there)
    assert there.next().number == 1, "nothing was asked before"


@pytest.mark.parametrize("comes", [True, False])
def test_a_partial_object_is_forwarded(here: Node, there: Node, scripted: ScriptedSource, comes: bool) -> None:
    """`there` has a part, and `here` is sent to it; then the rest comes, or never does."""
    there.fetch(scripted.node)
    sock, _ = scripted.answer()
    sock.sendall(chunk(scripted.value[:HALF]))
    wait_until(lambda: there.transfers.component._arriving[1].plan.have, 20, "the part has arrived")
    origin = Node()
    here.addresses[there.node_id] = there.address
    here.fetch(origin)
    origin.transfers.send(origin.next().number, Redirect(SIZE, there.node_id, 2))
    asked = there.next()
    assert asked.origin == origin.node_id
    there.transfers.send(asked.number, Incoming(1))
    if comes:
        with sock:
            scripted.send_rest(sock, HALF)
        assert {there.next(), there.next()} == {Fetched(1), Sent(asked.number)}
        assert here.next() == Fetched(1)
        assert stored(here, 0) == scripted.value
    else:
        there.transfers.cancel(1)
        assert {type(news) for news in (there.next(), there.next())} == {Fetched, Sent}
        again = origin.next()
        assert again.tried == (there.node_id,)
        origin.transfers.send(again.number, None)
        assert here.next().error == "it has no copy"
        sock.close()
    origin.close()


def test_a_dead_node_is_not_waited_for(here: Node, scripted: ScriptedSource) -> None:
    """Its machine has lost its power, and nobody has closed the connection."""
    here.fetch(scripted.node)
    with scripted.answer()[0]:
        here.transfers.abandon_node(scripted.node.address)
        assert here.next().error == "its node is dead"


def test_a_refused_connection_fails_the_fetch(here: Node, there: Node) -> None:
    there.listener.shutdown(socket.SHUT_RDWR)
    here.fetch(there)
    assert "refused" in here.next().error.lower()


def test_a_file_is_sent_without_a_thread_to_read_it(
    here: Node, there: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(*args: Any, **kwargs: Any) -> None:
        raise RuntimeError("can't start new thread")

    path = tmp_path / "1"
    path.write_bytes(bytes_of(5))
    here.fetch(there)
    asked = there.next()
    monkeypatch.setattr(trio.to_thread, "run_sync", no_thread)
    there.transfers.send(asked.number, Source(SIZE, path=str(path), checksum=xxh3_64_intdigest(bytes_of(5))))
    assert here.next() == Fetched(1)
    assert stored(here, 0) == bytes_of(5)


def test_an_internal_error_is_reported_and_ends_its_fetch(
    here: Node, there: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*args: Any) -> None:
        raise ValueError("odd")

    with monkeypatch.context() as patch:
        patch.setattr(here.transfers.component, "_connect", fails)
        here.fetch(there)
        assert here.next().error == "ValueError('odd')"
    assert here.loop.reactor.handler_errors.pop() == "ValueError('odd')"
    here.fetch(there)
    there.transfers.send(there.next().number, None)
    assert here.next().error == "it has no copy"


def test_a_copy_from_memory_counts_only_if_its_source_confirms_it(here: Node, scripted: ScriptedSource) -> None:
    """A source that has closed the connection has no pin, so its memory may have changed during the copy."""
    here.fetch(scripted.node)
    with scripted.asked.get(timeout=20)[0] as sock:
        sock.sendall(ANSWER.pack(SHARED, SIZE, 1) + transfers.pack_arena_address(scripted.node.arena.fd, 0))
        assert sock.recv(1) == b"\1"
    assert "closed" in here.next().error
