"""A name server and a slow link for `machines.py`. Each is a thread of the test, with descriptors in a namespace."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from chaos.harness.machines import enter_network

TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
RECORD_TYPES = {4: 1, 6: 28}
"""IP version -> A or AAAA."""
RESPONSE = 0x8580
NXDOMAIN = 3


def in_network[T](pid: int, function: Callable[[], T]) -> T:
    """Calls a function in the network namespace of a process. Sockets that it opens stay in that namespace."""
    with open(f"/proc/{pid}/ns/net", "rb") as namespace, ThreadPoolExecutor(1) as thread:
        thread.submit(enter_network, namespace.fileno()).result()
        return thread.submit(function).result()


class NameServer:
    """Serves DNS on the loopback address of one machine. `names()` is the current zone, or None for no answer."""

    def __init__(self, pid: int, names: Callable[[], dict[str, str] | None]) -> None:
        self._names = names
        self._socket = in_network(pid, lambda: socket.socket(type=socket.SOCK_DGRAM))
        self._socket.bind(("127.0.0.1", 53))
        self._stop = os.eventfd(0)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while self._stop not in select.select([self._socket, self._stop], [], [])[0]:
            query, client = self._socket.recvfrom(512)
            if (names := self._names()) is not None:
                self._socket.sendto(_response(query, names), client)

    def close(self) -> None:
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        os.close(self._stop)
        self._socket.close()


def _response(query: bytes, names: dict[str, str]) -> bytes:
    labels = []
    offset = 12
    while length := query[offset]:
        labels.append(query[offset + 1 : offset + 1 + length].decode())
        offset += 1 + length
    (wanted,) = struct.unpack_from("!H", query, offset + 1)
    addresses = [ipaddress.ip_address(each) for each in names.get(".".join(labels).lower(), "").split()]
    records = [
        query[12 : offset + 5] + struct.pack("!IH", 0, len(address.packed)) + address.packed
        for address in addresses
        if RECORD_TYPES[address.version] == wanted
    ]
    header = struct.pack("!2sHHH4x", query[:2], RESPONSE | (0 if addresses else NXDOMAIN), 1, len(records))
    return header + query[12 : offset + 5] + b"".join(records)


class SlowLink:
    """Two TAP devices: a frame sent to one leaves the other `delay_s` later. It needs no `netem` in the kernel."""

    def __init__(self, pid: int, one: str, other: str) -> None:
        self.delay_s = 0.0
        first, second = in_network(pid, lambda: (_open_tap(one), _open_tap(other)))
        self._opposite = {first: second, second: first}
        self._stop = os.eventfd(0)
        self._thread = threading.Thread(target=self._forward, daemon=True)
        self._thread.start()

    def _forward(self) -> None:
        frames: deque[tuple[float, int, bytes]] = deque()
        while True:
            timeout_s = max(0.0, frames[0][0] - time.monotonic()) if frames else None
            readable = select.select([*self._opposite, self._stop], [], [], timeout_s)[0]
            if self._stop in readable:
                return
            now = time.monotonic()
            frames.extend((now + self.delay_s, self._opposite[tap], os.read(tap, 65_536)) for tap in readable)
            while frames and frames[0][0] <= now:
                _, tap, frame = frames.popleft()
                with contextlib.suppress(OSError):  # the device is not up yet
                    os.write(tap, frame)

    def close(self) -> None:
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        for fd in (*self._opposite, self._stop):
            os.close(fd)


def _open_tap(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TAP | IFF_NO_PI).ljust(40, b"\0"))
    return fd
