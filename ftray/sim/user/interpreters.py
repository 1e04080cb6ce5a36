"""The interpreters that runs are forked from.

Role: shell (processes, sockets). An interpreter is started with a fixed hash seed and imports the runtime. It forks a
*template* that imports the program's libraries, and the template forks each run. So a run depends on its `Order` alone,
and not on the caller's hash seed, modules or threads.

Rejected: forking the caller (the order of a set of strings would differ in each pytest session).
"""

from __future__ import annotations

import os
import pickle
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from typing import Any

from ftray.sim.user.records import Order, Outcome, SimulationError

HASH_SEED = "0"
_LENGTH_BYTES = 8
_MAIN = "from ftray.sim.user.inside.server import serve; serve()"


def send(sock: socket.socket, value: object, fds: Sequence[int] = ()) -> None:
    data = pickle.dumps(value)
    socket.send_fds(sock, [len(data).to_bytes(_LENGTH_BYTES, "little")], fds)
    sock.sendall(data)


def receive(sock: socket.socket) -> tuple[Any, list[int]]:
    """A value and its descriptors. Raises EOFError or OSError."""
    head, fds, _, _ = socket.recv_fds(sock, _LENGTH_BYTES, 2, socket.MSG_WAITALL)
    data = bytearray()
    while len(data) < (size := int.from_bytes(head, "little")) and (part := sock.recv(min(size - len(data), 1 << 20))):
        data += part
    if not head or len(data) < size:
        raise EOFError
    return pickle.loads(data), fds


class Interpreter:
    """Does one run at a time. It ends when its socket closes."""

    def __init__(self) -> None:
        self.root = tempfile.mkdtemp(prefix="ftray-sim-")
        self._template: object = None
        self._sock, theirs = socket.socketpair()
        path = os.pathsep.join(os.path.abspath(each) for each in sys.path if each)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", _MAIN, str(theirs.fileno()), self.root],
                pass_fds=[theirs.fileno()],
                env={**os.environ, "PYTHONHASHSEED": HASH_SEED, "PYTHONPATH": path},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
            )

    def run(self, order: Order, terminal: Sequence[int]) -> Outcome:
        template = order.libraries, order.program.import_path, order.program.environment
        try:
            if template != self._template:
                if self._template is not None:
                    send(self._sock, None)
                    receive(self._sock)
                send(self._sock, template)
                self._template = template
            send(self._sock, order, terminal)
            outcome: Outcome = receive(self._sock)[0]
        except EOFError, OSError:
            raise SimulationError(f"the interpreter that ran seed {order.seed} has ended unexpectedly") from None
        return outcome

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._sock.close()
        shutil.rmtree(self.root, ignore_errors=True)


class Interpreters:
    """A pool for any number of threads. It has at least two, whose objects have different addresses."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._all = [Interpreter() for _ in range(max(count, 2))]
        self._idle = list(self._all)
        self._changed = threading.Condition()

    def run(self, order: Order, terminal: Sequence[int] = (), avoid: int = -1) -> tuple[Outcome, int]:
        """The outcome, and the number of its interpreter, which is not `avoid`. Raises SimulationError."""
        with self._changed:
            usable = [each for number, each in enumerate(self._all) if number != avoid]
            chosen = self._changed.wait_for(lambda: next((each for each in usable if each in self._idle), None))
            assert chosen is not None
            self._idle.remove(chosen)
        try:
            return chosen.run(order, terminal), self._all.index(chosen)
        finally:
            with self._changed:
                self._idle.append(chosen)
                self._changed.notify_all()

    def new_folder(self) -> str:
        """An empty folder that lasts as long as the interpreters."""
        return tempfile.mkdtemp(dir=self._all[0].root)

    def close(self) -> None:
        for each in self._all:
            each.close()
