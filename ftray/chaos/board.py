"""Shared files through which the harness publishes the active faults to the cluster's processes.

Role: shell around `conditions.py`. The harness uses `Board`; a process uses `Reader`.

- `conditions` holds the conditions as JSON and is replaced atomically. Each change increments the number in `edition`,
  a mapped page, so polling needs no system call.
- `ports-N` map TCP addresses to members, one per line. The last line for an address wins. They grow with every
  connection, and a new worker reads them during a timed recovery, so they are sharded by port and searched unparsed.

Rejected: a socket to the harness (a frozen or partitioned process would not receive from it, and it would have to be
distinguished from the cluster's own connections).
"""

from __future__ import annotations

import mmap
import os
import threading

import msgspec

from ftray.base.atomic_files import replace_file
from ftray.chaos.conditions import Condition, Conditions

_BYTES = 8
_SHARDS = 251
"""Odd, because Linux prefers even ports for outgoing connections."""


class Board:
    """Publishes the active conditions."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self._held: dict[object, list[Condition]] = {}
        self._lock = threading.Lock()
        self._version = 0
        with open(_path(folder, "edition"), "wb") as file:
            file.write(bytes(_BYTES))
        self._write()

    def hold(self, key: object, held: list[Condition]) -> None:
        """Replaces the conditions under `key`. An empty list ends them."""
        with self._lock:
            self._held[key] = held
            self._write()

    def republish(self) -> None:
        """Publishes the current conditions again."""
        with self._lock:
            self._write()

    def clear(self) -> None:
        """Ends all conditions."""
        with self._lock:
            self._held.clear()
            self._write()

    def _write(self) -> None:
        held = self.emulated([condition for each in self._held.values() for condition in each])
        replace_file(_path(self.folder, "conditions"), msgspec.json.encode(held))
        self._version += 1
        with open(_path(self.folder, "edition"), "r+b") as file:
            file.write(self._version.to_bytes(_BYTES, "little"))

    def emulated(self, held: list[Condition]) -> list[Condition]:
        """The conditions that the processes must emulate. A subclass may implement some by other means."""
        return held


class Reader:
    """Reads the active conditions and the table of addresses. Thread-safe."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        with open(_path(folder, "edition"), "rb", buffering=0) as file:
            self._page = mmap.mmap(file.fileno(), _BYTES, prot=mmap.PROT_READ)
        self._version = bytes(_BYTES)
        self._conditions = Conditions()

    def conditions(self) -> Conditions:
        """The active conditions."""
        edition = self._page[:]
        if edition != self._version:
            # The file may be newer than the number. The next call then reads it again.
            with open(_path(self._folder, "conditions"), "rb") as file:
                self._conditions = Conditions(msgspec.json.decode(file.read(), type=list[Condition]))
            self._version = edition
        return self._conditions

    def register(self, address: tuple[str, int], member: str) -> None:
        """Registers the member that owns an address."""
        fd = os.open(self._shard(address), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, f"{address[0]} {address[1]} {member}\n".encode())
        finally:
            os.close(fd)

    def member_at(self, address: tuple[str, int]) -> str:
        """The member that owns an address, or '' if none is registered."""
        try:
            with open(self._shard(address), "rb", buffering=0) as file:
                complete_lines = b"\n" + file.read().rpartition(b"\n")[0]
        except FileNotFoundError:
            return ""
        _, found, rest = complete_lines.rpartition(f"\n{address[0]} {address[1]} ".encode())
        return rest.partition(b"\n")[0].decode() if found else ""

    def _shard(self, address: tuple[str, int]) -> str:
        return _path(self._folder, f"ports-{address[1] % _SHARDS}")


def _path(folder: str, name: str) -> str:
    return os.path.join(folder, f"board-{name}")
