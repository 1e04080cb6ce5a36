"""Resolves host names in threads, so that no event loop waits for a name server.

Role: shell. A lookup takes ten seconds or more when the name server is down.

Rules: each use of a name starts a lookup, unless one is running or ended less than `REFRESH_S` ago. The last good
answer stays in use during a lookup and after a failed one. A node saves its answers in its session, so that its drivers
and workers can use a name for the first time while the name server is down.

Rejected: lookups with a timeout in the loop (getaddrinfo has none); a resolver of our own (it would ignore /etc/hosts
and the rest of the machine's configuration).
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from ftray.base import system
from ftray.base.atomic_files import replace_file
from ftray.base.wire.endpoints import is_name
from ftray.base.wire.threads import start_thread

REFRESH_S = 1.0
WAIT_S = 3.0


class Resolution(NamedTuple):
    """The current knowledge about a host. Times are those of `time.monotonic`."""

    addresses: tuple[str, ...] = ()
    """The last good answer."""
    error: str = ""
    """Why the last lookup failed, if it did."""
    pending_since: float | None = None
    """When the running lookup started."""
    ended: float = -math.inf


def look_up(host: str) -> tuple[str, ...]:
    """The numeric addresses of a host, IPv4 first. Blocks. Raises OSError."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise OSError("it is not a valid host name") from None
    found.sort(key=lambda each: each[0] != socket.AF_INET)
    return tuple(dict.fromkeys(str(each[4][0]) for each in found))


class Names:
    """A cache of lookups. Thread-safe."""

    def __init__(self, look_up: Callable[[str], tuple[str, ...]] = look_up) -> None:
        self._look_up = look_up
        self.reset()

    def reset(self) -> None:
        """Forgets everything. A forked child must, since it does not inherit the lookup threads."""
        self._lock = system.Lock()
        self._hosts: dict[str, Resolution] = {}
        self._saving = system.Lock()
        self._shared_path = ""
        self._saves = False

    def share(self, session_dir: str, saves: bool = False) -> None:
        """Starts from the answers of this session's node, which is the one process that `saves` them."""
        self._shared_path = f"{session_dir}/sockets/names.json"
        self._saves = saves

    def resolve(self, host: str) -> Resolution:
        """Returns what is known now, and refreshes it in the background."""
        if not is_name(host):
            return Resolution((host,))
        with self._lock:
            known = self._hosts.get(host, Resolution())
            now = system.monotonic()
            if known.pending_since is None and now >= known.ended + REFRESH_S:
                try:
                    start_thread(f"lookup of {host}", self._refresh, host, known.addresses)
                except RuntimeError as error:
                    return known._replace(error=f"cannot resolve {host} now: {error}")
                known = self._hosts[host] = known._replace(pending_since=now)
            return known

    def wait(self, hosts: Sequence[str]) -> dict[str, tuple[str, ...]]:
        """Waits up to `WAIT_S` for the addresses of these hosts; empty for a host that has none by then."""
        for pause_s in self.pauses(hosts):
            system.sleep(pause_s)
        return {host: self.resolve(host).addresses for host in hosts}

    def pauses(self, hosts: Sequence[str]) -> Iterator[float]:
        """The times to sleep until these hosts are resolved, or `WAIT_S` has passed."""
        deadline = system.monotonic() + WAIT_S
        while [each for each in map(self.resolve, hosts) if not (each.addresses or each.error)]:
            if system.monotonic() >= deadline:
                return
            yield 0.005

    def _refresh(self, host: str, before: tuple[str, ...]) -> None:
        before = before or self._load(host)
        with self._lock:
            self._hosts[host] = self._hosts[host]._replace(addresses=before)
        try:
            addresses = self._look_up(host)
            failure = ""
        except Exception as error:
            addresses, failure = (), f"cannot resolve {host}: {getattr(error, 'strerror', None) or error}"
        with self._lock:
            self._hosts[host] = Resolution(addresses or before, failure, None, system.monotonic())
        if self._saves and addresses and set(addresses) != set(before):
            self._save()

    def _load(self, host: str) -> tuple[str, ...]:
        try:
            with open(self._shared_path, "rb") as file:
                return msgspec.json.decode(file.read(), type=dict[str, tuple[str, ...]]).get(host, ())
        except OSError, ValueError, msgspec.MsgspecError:
            return ()

    def _save(self) -> None:
        with self._saving, contextlib.suppress(OSError):
            with self._lock:
                answers = {host: known.addresses for host, known in self._hosts.items()}
            replace_file(self._shared_path, msgspec.json.encode(answers))


NAMES = Names()
system.register_at_fork(after_in_child=NAMES.reset)
