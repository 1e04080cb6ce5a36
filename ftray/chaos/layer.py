"""Emulates network and disk faults inside a process, as published on the board (`board.py`).

Role: shell, in the processes of a cluster under test. A node calls `install` before it creates anything
(`NodeSpec.hooks`), so its workers inherit it. The harness's drivers call it themselves.

Members then behave as if on separate machines: no process uses another node's Unix socket or shared memory, and each
TCP connection between them is a `Wire` (`wires.py`). Processes without the layer are unaffected.

Rejected: proxying all connections through the harness (it would see neither the caller nor a connection that the kernel
times out); a C library that replaces `send` (needs a compiler, or a binary for each platform).
"""

from __future__ import annotations

import errno
import functools
import json
import os
import socket
from typing import TYPE_CHECKING, Any

from ftray.chaos.wires import LOOK_S, Layer, Wire
from ftray.wire.connector import Connector
from ftray.wire.reactor import Link, Reactor, parse_endpoint

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_undo: list[Callable[[], None]] = []


def argument(folder: str, member: str) -> str:
    """The argument for `install`: the board's folder and the process's member."""
    return json.dumps([folder, member])


def install(text: str) -> None:
    """Patches this process to emulate faults. Call it only once until `uninstall`."""
    layer = Layer(*json.loads(text))
    _undo.append(layer.close)
    _patch_reactor(layer)
    _patch_ways(layer)
    _patch_transfers(layer)
    _patch_disk(layer)
    _patch_memory(layer)


def uninstall() -> None:
    """Removes the patches from a process that outlives its cluster, such as a test, after its session ends."""
    while _undo:
        _undo.pop()()


def _patch(owner: object, **names: Any) -> None:
    for name, patched in names.items():
        _undo.append(functools.partial(setattr, owner, name, vars(owner)[name]))
        setattr(owner, name, patched)


def _patch_reactor(layer: Layer) -> None:
    """Each TCP connection of a reactor becomes a `Wire`."""
    make, attempt, start, listen = Link.__init__, Connector._attempt, Reactor._start_handshake, Reactor.listen
    rearm, detach, hung_up = Reactor.rearm, Reactor.detach, vars(Link)["hung_up"].fget

    def wired(link: Link, sock: Any) -> Any:
        if sock is None or sock.family == socket.AF_UNIX:
            return sock
        try:
            return Wire(layer, link, sock, sock.getpeername()[:2])
        except OSError:
            return sock  # it has been closed meanwhile

    def make_link(link: Link, reactor: Reactor, sock: Any, handler: Any, role: int) -> None:
        make(link, reactor, sock, handler, role)
        link.sock = wired(link, sock)

    def attempt_unless_cut(connector: Connector, address: str) -> None:
        there, conditions = layer.board.member_at((address, connector.port)), layer.board.conditions()
        if not conditions.way(layer.member, there).cut and not conditions.way(there, layer.member).cut:
            attempt(connector, address)

    def start_wired(reactor: Reactor, link: Link, sock: socket.socket) -> None:
        if sock.family != socket.AF_UNIX:
            layer.board.enter(sock.getsockname()[:2], layer.member)
        start(reactor, link, wired(link, sock))

    def listen_at(reactor: Reactor, endpoint: str, *rest: Any) -> str:
        found = listen(reactor, endpoint, *rest)
        if found.startswith("tcp:"):
            layer.board.enter(parse_endpoint(found)[1], layer.member)
        return found

    def rearm_link(reactor: Reactor, link: Link) -> None:
        if not isinstance(link.sock, Wire) or not link.sock.deaf:
            rearm(reactor, link)

    def detach_link(reactor: Reactor, link: Link) -> None:
        if isinstance(link.sock, Wire):
            link.sock.hear_again()
        detach(reactor, link)

    def has_hung_up(link: Link) -> bool:
        return not (isinstance(link.sock, Wire) and link.sock.deaf) and bool(hung_up(link))

    _patch(Link, __init__=make_link, hung_up=property(has_hung_up))
    _patch(Connector, _attempt=attempt_unless_cut)
    _patch(Reactor, _start_handshake=start_wired, listen=listen_at, rearm=rearm_link, detach=detach_link)


def _patch_ways(layer: Layer) -> None:
    """Processes of other nodes are reached as on other machines."""
    from ftray.worker.rpc.liveness import Liveness

    route = Liveness._route

    def by_node(liveness: Liveness, dial: Any) -> tuple[str, bytes]:
        dial.by_node = True
        return route(liveness, dial)

    _patch(Liveness, _route=by_node)


def _patch_transfers(layer: Layer) -> None:
    """Objects are transferred over the network, and transfers wait during a cut."""
    from ftray.raylet.objects import socket_stream, transfers

    serve = transfers.Transfers.serve

    def serve_bare(self: Any, sock: Any) -> None:
        serve(self, sock.bare() if isinstance(sock, Wire) else sock)

    _patch(transfers, is_here=lambda sock: False)
    _patch(transfers.Transfers, serve=serve_bare)

    async def wait_for_way(sock: socket.socket) -> None:
        import trio

        conditions = layer.board.conditions()
        if not conditions:
            return
        try:
            there = layer.board.member_at(sock.getpeername()[:2])
        except OSError:
            return  # the call itself will report the error
        deadline = trio.current_time() + socket_stream.SILENCE_S
        while any(conditions.way(*ends).cut for ends in ((layer.member, there), (there, layer.member))):
            if trio.current_time() > deadline:
                raise OSError(f"nothing arrived for {socket_stream.SILENCE_S:g} s")
            await trio.sleep(LOOK_S)
            conditions = layer.board.conditions()
        late_ms = conditions.way(layer.member, there).late_ms
        if late_ms:
            await trio.sleep(late_ms / 1000)

    def waiting(method: Callable[..., Awaitable[Any]]) -> Any:
        @functools.wraps(method)
        async def patched(stream: Any, *arguments: Any) -> Any:
            await wait_for_way(stream.sock)
            return await method(stream, *arguments)

        return patched

    _patch(
        socket_stream.Stream,
        **{name: waiting(getattr(socket_stream.Stream, name)) for name in ("fill", "give", "copy")},
    )


def _patch_disk(layer: Layer) -> None:
    """A full disk rejects spilled objects and the control service's records."""
    from ftray.gcs.files import OsFiles
    from ftray.store import spill_io

    reserve, pwrite = spill_io._reserve, OsFiles.pwrite

    def check() -> None:
        if layer.holds("full-disk"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def reserve_if_room(fd: int, size_bytes: int) -> None:
        check()
        reserve(fd, size_bytes)

    def write_if_room(files: OsFiles, fd: int, data: bytes | memoryview, offset: int) -> int:
        check()
        return pwrite(files, fd, data, offset)

    _patch(spill_io, _reserve=reserve_if_room)
    _patch(OsFiles, pwrite=write_if_room)


def _patch_memory(layer: Layer) -> None:
    """The node sees that nearly all memory is in use."""
    from ftray.raylet.leasing.memory_usage import MemoryGauge
    from ftray.scheduling.memory import Usage

    read = MemoryGauge.read

    def read_or_short(gauge: MemoryGauge, pids: Any) -> Usage:
        usage = read(gauge, pids)
        return usage._replace(used_bytes=usage.limit_bytes) if layer.holds("short-memory") else usage

    _patch(MemoryGauge, read=read_or_short)
