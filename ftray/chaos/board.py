"""A notice board: the harness writes what is wrong now, and the processes of the cluster read it.

Role: shell around `conditions.py`. `Board` is the harness's end, `Reader` that of a process.

- `conditions` has the conditions as JSON and is replaced as a whole; a number in `edition` grows with each change. That
  is a mapped page, so that looking whether anything is new costs no system call.
- `ports` says which member has which TCP address, a line for each. The newest line of an address counts.

Rejected: a socket to the harness (a process that stands still, or is cut off, would not hear it; and what hangs on it
would have to be told from the cluster's own connections).
"""

from __future__ import annotations

import mmap
import os
import threading

import msgspec

from ftray.chaos.conditions import Condition, Conditions

_BYTES = 8


class Board:
    """See the module."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self._held: dict[object, list[Condition]] = {}
        self._lock = threading.Lock()
        self._edition = 0
        with open(_path(folder, "edition"), "wb") as file:
            file.write(bytes(_BYTES))
        self._write()

    def hold(self, key: object, held: list[Condition]) -> None:
        """From now on these hold, in place of what held under that key; an empty list ends it."""
        with self._lock:
            self._held[key] = held
            self._write()

    def renew(self) -> None:
        """Says again what holds."""
        with self._lock:
            self._write()

    def clear(self) -> None:
        """Nothing is wrong any more."""
        with self._lock:
            self._held.clear()
            self._write()

    def _write(self) -> None:
        held = self.left([condition for each in self._held.values() for condition in each])
        path = _path(self.folder, "conditions")
        with open(f"{path}.new", "wb") as file:
            file.write(msgspec.json.encode(held))
        os.rename(f"{path}.new", path)
        self._edition += 1
        with open(_path(self.folder, "edition"), "r+b") as file:
            file.write(self._edition.to_bytes(_BYTES, "little"))

    def left(self, held: list[Condition]) -> list[Condition]:
        """What the processes are to do of all that holds; for who does some of it by other means."""
        return held


class Reader:
    """See the module. May be used by several threads at once."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        with open(_path(folder, "edition"), "rb") as file:
            self._page = mmap.mmap(file.fileno(), _BYTES, prot=mmap.PROT_READ)
        self._edition = bytes(_BYTES)
        self._conditions = Conditions()
        self._ports: dict[tuple[str, int], str] = {}
        self._read_bytes = 0
        self._lock = threading.Lock()

    def conditions(self) -> Conditions:
        """What is wrong now."""
        edition = self._page[:]
        if edition != self._edition:
            # What is read may be newer than the number: then it is read once more.
            with open(_path(self._folder, "conditions"), "rb") as file:
                self._conditions = Conditions(msgspec.json.decode(file.read(), type=list[Condition]))
            self._edition = edition
        return self._conditions

    def enter(self, address: tuple[str, int], member: str) -> None:
        """Says whose host and port that are."""
        fd = os.open(_path(self._folder, "ports"), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, f"{address[0]} {address[1]} {member}\n".encode())
        finally:
            os.close(fd)

    def member_at(self, address: tuple[str, int]) -> str:
        """Who has that host and port; empty if nobody has entered them."""
        with self._lock:
            try:
                with open(_path(self._folder, "ports"), "rb") as file:
                    file.seek(self._read_bytes)
                    lines = file.read()
            except FileNotFoundError:
                return ""
            whole = lines[: lines.rfind(b"\n") + 1]
            for line in whole.decode().splitlines():
                host, port, member = line.split(" ", 2)
                self._ports[host, int(port)] = member
            self._read_bytes += len(whole)
            return self._ports.get(address, "")


def _path(folder: str, name: str) -> str:
    return os.path.join(folder, f"board-{name}")
