"""The connections to all hosts of a cluster, and the outcome of each.

Role: shell. A step runs on its hosts at once, in a thread for each. A host whose step fails keeps that error as its
outcome, and takes no part in later steps.
"""

from __future__ import annotations

import contextlib
import shutil
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from ftray.autoscaler.ssh_hosts import Host
from ftray.operations.ssh.bundle import Bundle
from ftray.operations.ssh.connection import Connection
from ftray.operations.ssh.messages import HEARTBEAT_S, Lock, SshError

PROXY_LOGINS_MAX = 8
"""By default, the sshd of a jump host drops connections while more than ten are logging in."""


class LockedError(SshError):
    """Another command works on a host."""


@dataclass(eq=False)
class Remote:
    host: Host
    connection: Connection
    outcome: str = ""
    """What the command has achieved there, such as `started`. It is empty until then."""
    error: SshError | None = None


class Fleet:
    """`folder` keeps the bundle's archive, and `tell` prints progress from any thread. Raises SshError."""

    def __init__(
        self, name: str, hosts: Sequence[Host], packages: Sequence[str], folder: Path, tell: Callable[[str], None]
    ) -> None:
        if shutil.which("ssh") is None:
            raise SshError("this machine has no `ssh` command", "install OpenSSH's client")
        self.remotes = [Remote(host, Connection(host.host, host.config_file)) for host in hosts]
        self.tell = tell
        self._name = name
        self._packages = packages
        self._folder = folder
        self._bundle: Bundle | None = None
        self._bundle_lock = threading.Lock()
        self._proxy_logins = threading.Semaphore(PROXY_LOGINS_MAX)
        self._pool = ThreadPoolExecutor(len(hosts) + 1)
        self._ended = threading.Event()
        self._heartbeats = self._pool.submit(self._send_heartbeats)

    @property
    def usable(self) -> list[Remote]:
        return [each for each in self.remotes if each.error is None]

    def bundle(self) -> Bundle:
        with self._bundle_lock:
            self._bundle = self._bundle or Bundle(self._packages, self._folder)
            return self._bundle

    def run(self, step: Callable[[Remote], object], remotes: Iterable[Remote]) -> None:
        """Runs a step on these hosts, and waits for all of them."""

        def attempt(remote: Remote) -> None:
            try:
                step(remote)
            except (SshError, OSError) as error:
                if not self._ended.is_set():
                    remote.error = error if isinstance(error, SshError) else SshError(f"on this machine: {error}")

        futures = []
        try:
            for remote in remotes:
                futures.append(self._pool.submit(attempt, remote))
            for future in futures:
                while not future.done():
                    wait([future], 0.2)  # Ctrl-C may be delivered to another thread, and then ends no wait.
                future.result()
        except BaseException:
            self._abort()
            wait(futures)
            raise

    def log_in(self, remote: Remote, action: str) -> None:
        with self._proxy_logins if remote.connection.uses_proxy else contextlib.nullcontext():
            remote.connection.log_in(action, remote.host.folder(self._name), remote.host.python)

    def follow_script(self, remote: Remote) -> str:
        """Returns the bootstrap script's last word. If that is `agent`, the host is locked."""
        notice = f"{remote.host.host}: installing Python and ftray"
        word = remote.connection.follow_script(self.bundle, lambda: self.tell(notice))
        if word == "agent" and not remote.connection.ask(Lock(), bool):
            raise LockedError("another `ftray up` or `ftray down` is at work there", "wait for it to end")
        return word

    def close(self) -> None:
        self._ended.set()
        self._heartbeats.result()
        with self._pool:
            for remote in self.remotes:
                self._pool.submit(remote.connection.close)

    def _abort(self) -> None:
        self._ended.set()
        if self._bundle is not None:
            self._bundle.is_cancelled = True
        for remote in self.remotes:
            remote.connection.abort()

    def _send_heartbeats(self) -> None:
        while not self._ended.wait(HEARTBEAT_S):
            for remote in self.remotes:
                remote.connection.send_heartbeat()
