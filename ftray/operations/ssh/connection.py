"""One `ssh` process to a host, which carries the bootstrap script, the bundle, and then the agent's requests.

Role: shell. One thread uses a connection at a time; any other may call `send_heartbeat` and `abort`.

Rules
- The remote command is the same for every host, apart from a number. Paths and secrets travel on standard input, so no
  login shell interprets them, and no list of processes shows them.
- `ssh` never asks: the questions of many hosts at once could not be answered. Host keys are checked as it is set up to.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from ftray.operations.admin.ssh_tunnel import Login
from ftray.operations.ssh.bundle import Bundle
from ftray.operations.ssh.messages import PREFIX, Reply, Request, SshError

CONNECT_TIMEOUT_S = 10
SILENCE_S = 300.0
"""How long a host that is still connected may take for one step."""
EXIT_WAIT_S = 2.0
MARGIN_KIB = 64 * 1024
"""The disk space that an installation leaves free."""
CHUNK_BYTES = 1 << 20
LINE_BYTES_MAX = 16 << 20
STDERR_BYTES = 2048
STDERR_LINES = 3
SSH_FAILED = 255

_FILE = re.compile(r"file (?P<size>\d+) (?P<name>(actors/)?\w+\.\w+)")
_FORCED = ("BatchMode=yes", "RemoteCommand=none")
_OWN_PYTHON = "install ftray on the host yourself, and name its interpreter as `python` in the cluster file"
_SCRIPT_FAILURES = {
    "platform": ("this machine's Python cannot run on {}", _OWN_PYTHON),
    "incompatible": (
        "this machine's Python does not run there",
        f"if the host's system is older, run `ftray up` with a Python from uv or conda; or {_OWN_PYTHON}",
    ),
    "tool": ("the host has no `{}`", "install it"),
    "space": ("the disk is too full: {}", "make room, or set another `directory` in the cluster file"),
    "write": ("its folder cannot be written", "check its permissions, disk and quota, or set another `directory`"),
    "read": ("{} cannot be read for the backup", "check its disk, or delete that file to do without it"),
    "foreign": ("{} has files that `ftray up` did not make", "move them, or set another `directory`"),
    "agent": ("ftray does not run with {}", "if the cluster file sets `python`, install this release of ftray for it"),
}
_SSH_REMEDIES = {
    "Host key verification failed": "run `{ssh}` once, and check the host's key",
    "Permission denied": "`{ssh}` must work without a password: see ssh-copy-id and ssh-add",
    "": "check that the host is up, and that `{ssh}` works",
}


class Connection:
    """The connection to one host. Its methods raise SshError."""

    def __init__(self, destination: str, config_file: str | None) -> None:
        self._ssh = ["ssh", *(["-F", config_file] if config_file else [])]
        self._destination = destination
        self._settings: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._stderr = tempfile.TemporaryFile()  # A master process of ControlPersist would keep a pipe open.
        self._received = b""
        self._writing = threading.Lock()
        self._has_agent = False
        self._is_aborted = False

    def read_settings(self) -> str:
        """Asks `ssh` what its configuration says about the host. Returns the host's real name."""
        command = [*self._ssh, "-G", "-T", "--", self._destination]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self._stderr)
        if done.returncode:
            raise SshError(self._last_errors(), "correct the host's name, or the configuration of ssh")
        for line in os.fsdecode(done.stdout).splitlines():
            key, _, value = line.partition(" ")
            self._settings[key] = value
        return self._settings["hostname"]

    @property
    def uses_proxy(self) -> bool:
        return "proxyjump" in self._settings or "proxycommand" in self._settings

    @property
    def login(self) -> Login:
        """How `ssh` logs in without a question, after `read_settings`."""
        options = list(_FORCED)
        if self._settings.get("connecttimeout", "none") == "none":
            options.append(f"ConnectTimeout={CONNECT_TIMEOUT_S}")
        if self._settings.get("serveraliveinterval", "0") == "0":
            options.append(f"ServerAliveInterval={CONNECT_TIMEOUT_S}")
        return Login((*self._ssh, "-T", "-x", *(f"-o{each}" for each in options)), self._destination)

    def log_in(self, action: str, folder: str, python: str | None) -> None:
        """Starts `bootstrap.sh`, and returns when it runs."""
        system = os.uname()
        variables = {
            "action": action,
            "folder": folder,
            "python": (python or "").removeprefix("~/"),
            "platform": f"{system.sysname} {system.machine}",
        }
        script = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items()).encode()
        script += Path(__file__).with_name("bootstrap.sh").read_bytes()
        remote = f"""exec sh -c 'eval "$(dd bs=1 count={len(script)} 2>/dev/null)"'"""
        self._process = subprocess.Popen(
            [*self.login.command, "-oClearAllForwardings=yes", "--", self._destination, remote],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            start_new_session=True,  # Without a terminal, the ssh to a jump host cannot ask either.
        )
        if self._is_aborted:
            self.abort()
        os.set_blocking(self._input, False)
        self._write(script)
        self._read_line()

    def follow_script(self, bundle: Callable[[], Bundle], on_install: Callable[[], None]) -> str:
        """Gives the script what it asks for. Returns its last word: `agent`, `stopped` or `absent`."""
        while True:
            word = self._read_line()
            if word == "release":
                self._write(f"{bundle().id}\n".encode())
            elif word == "size":
                on_install()
                archive, size_kib = bundle().archive()
                self._write(f"{archive.stat().st_size} {size_kib + MARGIN_KIB}\n".encode())
            elif word == "archive":
                with bundle().archive()[0].open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        self._write(chunk)
            else:
                self._has_agent = word == "agent"
                return word

    def receive_files(self, directory: Path) -> None:
        """Stores the head's files that the script sends after `stopped`. Raises OSError too."""
        while (line := self._read_line()) != "sent":
            if (match := _FILE.fullmatch(line)) is None:
                raise SshError(f"it has sent {line[:100]!r} instead of a head's file", "move that file away")
            path = directory / match["name"]
            path.parent.mkdir(parents=True, exist_ok=True)
            left = int(match["size"])
            with path.open("wb") as file:
                while left:
                    data = self._received or self._read(time.monotonic() + SILENCE_S)
                    self._received = data[left:]
                    left -= file.write(data[:left])

    def remove_folder(self) -> str:
        """Lets the script delete the host's folder, after `receive_files`. Returns its last word."""
        self._write(b"remove\n")
        return self._read_line()

    def ask[T](self, request: Request, answer: type[T]) -> T:
        self._write(msgspec.json.encode(request) + b"\n")
        try:
            reply = msgspec.json.decode(self._read_line(), type=Reply)
            if reply.error:
                raise SshError(reply.error, reply.remedy)
            return msgspec.convert(reply.answer, answer)
        except msgspec.DecodeError as error:
            raise SshError(f"its answer cannot be read ({error})", "check that it has this release of ftray") from None

    def send_heartbeat(self) -> None:
        if self._has_agent and self._writing.acquire(blocking=False):
            with contextlib.suppress(OSError):
                os.write(self._input, b"\n")
            self._writing.release()

    def abort(self) -> None:
        """Ends `ssh`, which makes a waiting call fail. The host sees the end of its input, and cleans up."""
        self._is_aborted = True
        if self._process is not None and self._process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Lets the agent end, so that its lock is free for the next command."""
        self._has_agent = False
        if self._process is not None:
            with self._process as process:
                assert process.stdin is not None
                with self._writing:
                    process.stdin.close()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(EXIT_WAIT_S)
                self.abort()
        self._stderr.close()

    @property
    def _input(self) -> int:
        assert self._process is not None and self._process.stdin is not None
        return self._process.stdin.fileno()

    def _write(self, data: bytes) -> None:
        """If the other side has ended, the next read says why."""
        rest = memoryview(data)
        with self._writing, contextlib.suppress(BrokenPipeError):
            while rest:
                self._wait(self._input, select.POLLOUT, time.monotonic() + SILENCE_S)
                rest = rest[os.write(self._input, rest) :]

    def _read(self, deadline: float) -> bytes:
        assert self._process is not None and self._process.stdout is not None
        output = self._process.stdout.fileno()
        self._wait(output, select.POLLIN, deadline)
        if not (data := os.read(output, 65_536)):
            raise self._failure("")
        return data

    def _read_line(self) -> str:
        deadline = time.monotonic() + SILENCE_S
        while True:
            line, newline, rest = self._received.partition(b"\n")
            if not newline:
                self._received = line[-LINE_BYTES_MAX:] + self._read(deadline)
                continue
            self._received = rest
            if line.startswith(PREFIX):
                text = line.removeprefix(PREFIX).decode(errors="replace")
                if text.startswith("failed "):
                    raise self._failure(text.removeprefix("failed "))
                return text

    def _wait(self, fd: int, event: int, deadline: float) -> None:
        poller = select.poll()
        poller.register(fd, event)
        # With a shared connection, its master has the pipes, and they outlast an aborted `ssh`.
        while not self._is_aborted and time.monotonic() < deadline:
            if poller.poll(200):
                return
        self.abort()
        raise SshError(f"it has not answered for {SILENCE_S:g} s", "check its load, its disks and its login scripts")

    def _failure(self, reported: str) -> SshError:
        """The error for a connection that ends. `reported` is what the script has passed to `fail`."""
        assert self._process is not None
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_WAIT_S)  # Its last errors may still be under way.
        errors = self._last_errors()
        kind, _, detail = reported.partition(" ")
        if kind in _SCRIPT_FAILURES:
            message, remedy = _SCRIPT_FAILURES[kind]
            return SshError(message.format(detail) + (f" ({errors})" if errors else ""), remedy)
        ssh = shlex.join([*self._ssh, self._destination])
        if self._process.returncode != SSH_FAILED:
            return SshError(f"its shell has ended early ({errors or 'no message'})", f"check that `{ssh} sh` works")
        remedy = next(remedy for sign, remedy in _SSH_REMEDIES.items() if sign in errors)
        return SshError(f"ssh has failed ({errors or 'the connection was closed'})", remedy.format(ssh=ssh))

    def _last_errors(self) -> str:
        fd = self._stderr.fileno()
        tail = os.pread(fd, STDERR_BYTES, max(0, os.fstat(fd).st_size - STDERR_BYTES))
        return " ".join(line.strip() for line in tail.decode(errors="replace").strip().splitlines()[-STDERR_LINES:])
