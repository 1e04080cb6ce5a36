"""`python link.py PORT RTT_MS MBIT_PER_S`: a slow, distant connection to a port of loopback. It prints its own port.

Role: shell, standard library only. It delays bytes instead of packets, so it needs no privileges and loses nothing.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import sys
import threading
import time

CHUNK_BYTES = 256 << 10
QUEUE_S = 0.02
"""How much a sender may be ahead of the link's rate."""


def carry(source: socket.socket, target: socket.socket, rtt_s: float, bytes_per_s: float) -> None:
    in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def deliver() -> None:
        with contextlib.suppress(OSError):
            for due_s, data in iter(in_flight.get, (0.0, b"")):
                time.sleep(max(0.0, due_s - time.monotonic()))
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    threading.Thread(target=deliver, daemon=True).start()
    free_s = time.monotonic() + rtt_s  # TCP's own handshake takes a round trip.
    with contextlib.suppress(OSError):
        while data := source.recv(CHUNK_BYTES):
            free_s = max(free_s, time.monotonic()) + len(data) / bytes_per_s
            in_flight.put((free_s + rtt_s / 2, data))
            time.sleep(max(0.0, free_s - QUEUE_S - time.monotonic()))
    in_flight.put((0.0, b""))


def main(port: str, rtt_ms: str, mbit_per_s: str) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    print(listener.getsockname()[1], flush=True)
    while True:
        near = listener.accept()[0]
        far = socket.create_connection(("127.0.0.1", int(port)))
        for source, target in ((near, far), (far, near)):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            arguments = source, target, float(rtt_ms) / 1000, float(mbit_per_s) * 1e6 / 8
            threading.Thread(target=carry, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
