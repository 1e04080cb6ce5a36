"""Reads workers' output from pipes, writes it to rotated files, and forwards it to the job's driver.

Role: shell around `LineSplitter`, which is pure. The node reads at most `READ_BYTES` per stream and loop iteration, so
a worker that prints megabytes blocks in `write` instead of starving others.

A worker marks its current task in the stream with `\\x01ftray-task:NAME\\n`. The marker is removed and labels the
following lines. A detached actor appends a tab and the job of its caller, whose driver then gets the lines instead of
the creator's, for as long as it runs. The last stderr lines are kept for the error about the worker's death.

An unterminated line, such as a progress bar, is forwarded after a short delay, then periodically as it changes. The
driver gets the text that a terminal would show: the part after the last carriage return, without cursor movements. The
files keep everything.

Rules: a line over `LINE_BYTES_MAX` is split. Invalid UTF-8 is replaced when forwarded, and kept in the file. A full
disk only loses lines in the files. Lines for a driver that does not read are dropped and counted, never queued without
bound.

Rejected: workers writing their own files (no forwarding, and a killed process's last lines cannot be told from
others'); a thread per pipe.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import msgspec

from ftray.base import system
from ftray.base.wire.messages import LogLines
from ftray.base.wire.reactor import Alarm, Reactor, Timer
from ftray.raylet.base.clients import ClientLink
from ftray.raylet.base.events import Event
from ftray.raylet.base.log_files import EndedLogs, RotatedFile

READ_BYTES = 65536
LINE_BYTES_MAX = 65536
DRIVER_BACKLOG_BYTES_MAX = 4 << 20
"""Lines are dropped while more than this waits for the driver."""
LINE_OVERHEAD_BYTES = 200
DROPPED_REPORT_MS = 100
MARKER = b"\x01ftray-task:"
MARKER_BYTES_MAX = 4096
STDOUT = 1
STDERR = 2

OPEN_FIRST_MS, OPEN_AGAIN_MS = 100, 1_000
"""The delay before an unterminated line is forwarded, and between its updates."""
_CURSOR = rb"\x1b(?:\[[0-9;?]*[A-HJKSTfhlsu]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[78cDEHM]|\([0-9A-Z])"
"""Escape sequences other than colours: they move the cursor, clear the screen, or set the title."""

Line = tuple[int, str, int, str]
"""A line as `LogLines` has it: stream, name, pid and text."""
_JOB = rb"[0-9a-f]{8}"


class Source(NamedTuple):
    """What a marker says about the following lines."""

    name: str = ""
    caller: bytes = b""
    """The job that called a detached actor, unless it is the actor's own."""


def shown(line: bytes) -> str:
    """The line as a terminal shows it."""
    if b"\r" in line:
        line = line.rstrip(b"\r").rpartition(b"\r")[2]
    if b"\x1b" in line:
        line = re.sub(_CURSOR, b"", line)
    text = line.decode("utf-8", "replace")
    return _overtyped(text) if "\b" in text else text


def _overtyped(text: str) -> str:
    """Applies backspaces, as used by spinners."""
    seen: list[str] = []
    at = 0
    for char in text:
        if char == "\b":
            at = max(0, at - 1)
        else:
            seen[at : at + 1] = [char]
            at += 1
    return "".join(seen)


class LineSplitter:
    """Splits a byte stream into lines and removes markers. Pure."""

    __slots__ = ("_rest", "source")

    def __init__(self) -> None:
        self._rest = b""
        self.source = Source()
        """The source that the last marker has named."""

    def feed(self, data: bytes) -> list[tuple[Source, bytes]]:
        """The lines that `data` completes, without newlines, each with its source."""
        if self._rest:
            data = self._rest + data
        *whole, self._rest = data.split(b"\n")
        lines: list[tuple[Source, bytes]] = []
        for line in whole:
            self._add(line, lines)
        if len(self._rest) > LINE_BYTES_MAX:
            start = self._rest.rfind(b"\x01")  # possibly an incomplete marker
            keep = len(self._rest) - start if start >= 0 else 0
            cut = len(self._rest) - (keep if keep < MARKER_BYTES_MAX else 0)
            line = self._rest[:cut]
            self._rest = self._rest[cut:]
            self._add(line, lines)
        return lines

    @property
    def open(self) -> bytes:
        """The unterminated line so far, without any marker."""
        return self._rest.partition(b"\x01")[0]

    def finish(self) -> list[tuple[Source, bytes]]:
        """The remainder of a stream that ends without a newline."""
        lines: list[tuple[Source, bytes]] = []
        if self._rest:
            self._add(self._rest, lines)
            self._rest = b""
        return lines

    def _add(self, line: bytes, lines: list[tuple[Source, bytes]]) -> None:
        before, marker, name = line.partition(MARKER)
        if before or not marker:
            for start in range(0, len(before) or 1, LINE_BYTES_MAX):
                lines.append((self.source, before[start : start + LINE_BYTES_MAX]))
        if marker:
            name, _, job = name.partition(b"\t")
            caller = bytes.fromhex(job.decode()) if re.fullmatch(_JOB, job) else b""
            self.source = Source(name.decode("utf-8", "replace"), caller)


class Stream(msgspec.Struct, eq=False):
    """One pipe of a worker."""

    number: int
    fd: int
    file: RotatedFile
    splitter: LineSplitter = msgspec.field(default_factory=LineSplitter)
    opened: str = ""
    """The forwarded text of the unterminated line."""
    timer: Timer | None = None


class WorkerLogs(msgspec.Struct, eq=False):
    """Both streams of a worker, and its last stderr lines."""

    pid: int
    streams: tuple[Stream, Stream]
    tail: deque[str]
    job_id: bytes = b""
    """Where its lines go; empty while it belongs to no job."""


class _Outlet(msgspec.Struct, eq=False):
    """Lines queued for one driver."""

    link: ClientLink
    lines: list[Line] = []
    dropped: int = 0


class _Held(msgspec.Struct):
    """Lines for a calling job that is being looked up, each with the job that created the actor."""

    lines: list[tuple[bytes, Line]]
    chars: int = 0
    dropped: int = 0


class LogHub:
    """All pipes of a node. Everything runs under the reactor's lock.

    `find_job` calls back, in order, with whether a job is running, after `forward` if its driver takes output.
    """

    def __init__(
        self, reactor: Reactor, directory: str, find_job: Callable[[bytes, Callable[[bool], None]], None]
    ) -> None:
        self.directory = directory
        self._reactor = reactor
        self._find_job = find_job
        self._held: dict[bytes, _Held] = {}
        self._ended = EndedLogs()
        self._outlets: dict[bytes, _Outlet] = {}
        self.warning: list[str] = []
        """A lasting problem of the node, for drivers that connect later."""
        self.on_written: Event[[RotatedFile, bytes]] = Event()
        self._flush_later = Alarm(reactor, self._flush)
        self._report_dropped = Alarm(reactor, self._flush)

    # --- drivers -----------------------------------------------------------------------------------------------------

    def forward(self, job_id: bytes, link: ClientLink) -> None:
        """From now on the lines of the job's workers go to `link`."""
        self._outlets[job_id] = _Outlet(link)

    def stop_forwarding(self, job_id: bytes) -> None:
        self._outlets.pop(job_id, None)

    def notify(self, job_id: bytes, lines: Iterable[str]) -> None:
        """Sends the node's own message to a driver, as stderr lines."""
        for text in lines:
            self._put(job_id, (STDERR, "raylet", system.getpid(), text))

    def set_warning(self, lines: list[str]) -> None:
        """Sends the lines to all drivers, and keeps them as `warning`."""
        self.warning = lines
        for job_id in self._outlets:
            self.notify(job_id, lines)

    def _put(self, job_id: bytes, line: Line) -> None:
        outlet = self._outlets.get(job_id)
        if outlet is None:
            return
        outlet.lines.append(line)
        self._flush_later.set()  # to batch the lines of this iteration

    def _flush(self) -> None:
        for outlet in self._outlets.values():
            if not outlet.lines and not outlet.dropped:
                continue
            if len(outlet.link.out) > DRIVER_BACKLOG_BYTES_MAX:
                outlet.dropped += len(outlet.lines)
            else:
                outlet.link.send(LogLines(tuple(outlet.lines), outlet.dropped))
                outlet.dropped = 0
            outlet.lines = []
            if outlet.dropped:  # even if no more lines follow
                self._report_dropped.set(DROPPED_REPORT_MS)

    def send_last_output(
        self, job_id: bytes, link: ClientLink, workers: Iterable[WorkerLogs], detached: Iterable[WorkerLogs] = ()
    ) -> None:
        """Sends an exiting driver what its workers and these detached actors have printed for it, including
        unterminated lines, and then an empty message."""
        for logs in (*(each for each in workers if each.job_id == job_id), *detached):
            for stream in logs.streams:
                self._read_all(logs, stream)
                if (stream.splitter.source.caller or logs.job_id) == job_id:
                    self._lines(logs, stream, stream.splitter.finish())

        def finish(running: bool = True) -> None:
            self._flush()
            link.send(LogLines((), 0))

        if job_id in self._held:
            self._find_job(job_id, finish)  # after the call that releases the lines
        else:
            finish()

    def _route(self, logs: WorkerLogs, caller: bytes, line: Line) -> None:
        if not caller or caller in self._outlets:
            self._put(caller or logs.job_id, line)
        elif (held := self._held.get(caller)) is None:
            self._held[caller] = _Held([(logs.job_id, line)])
            self._find_job(caller, partial(self._release, caller))
        elif held.chars > DRIVER_BACKLOG_BYTES_MAX:
            held.dropped += 1
        else:
            held.lines.append((logs.job_id, line))
            held.chars += len(line[3]) + LINE_OVERHEAD_BYTES

    def _release(self, caller: bytes, running: bool) -> None:
        held = self._held.pop(caller)
        for creator, line in held.lines:
            self._put(caller if running else creator, line)
        if caller in self._outlets:
            self._outlets[caller].dropped += held.dropped

    # --- workers -----------------------------------------------------------------------------------------------------

    def add(self, pid: int, out_fd: int, err_fd: int) -> WorkerLogs:
        """Takes over the read ends of a new worker's pipes."""
        config = self._reactor.config
        paths = [os.path.join(self.directory, f"worker-{pid}.{suffix}") for suffix in ("out", "err")]
        out, err = self._ended.take(pid) or [
            RotatedFile(path, config.log_file_bytes_max, config.log_files_max) for path in paths
        ]
        streams = Stream(STDOUT, out_fd, out), Stream(STDERR, err_fd, err)
        logs = WorkerLogs(pid, streams, deque(maxlen=max(config.log_tail_lines, 0)))
        for stream in streams:
            system.set_blocking(stream.fd, False)
            self._reactor.watch(stream.fd, partial(self._on_readable, logs, stream))
        return logs

    def _on_readable(self, logs: WorkerLogs, stream: Stream) -> None:
        self._read(logs, stream)

    def _read(self, logs: WorkerLogs, stream: Stream) -> bool:
        """Reads once. False if no data is ready, or at end-of-file."""
        try:
            data = system.read(stream.fd, READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        self._lines(logs, stream, stream.splitter.feed(data) if data else stream.splitter.finish())
        if not data:
            self._end(stream)
        elif stream.timer is None and stream.splitter.open:
            self._forward_open_line(logs, stream, OPEN_FIRST_MS)
        return bool(data)

    def _forward_open_line(self, logs: WorkerLogs, stream: Stream, delay_ms: float) -> None:
        def forward() -> None:
            stream.timer = None
            text = shown(stream.splitter.open)
            if text == stream.opened or not text.strip():
                return
            stream.opened = text
            name, caller = stream.splitter.source
            self._route(logs, caller, (-stream.number, name, logs.pid, text))
            self._forward_open_line(logs, stream, OPEN_AGAIN_MS)

        stream.timer = self._reactor.call_later(delay_ms, forward)

    def _lines(self, logs: WorkerLogs, stream: Stream, lines: list[tuple[Source, bytes]]) -> None:
        if not lines:
            return
        stream.opened = ""
        data = b"\n".join([line for _, line in lines]) + b"\n"
        stream.file.write(data)
        self.on_written.emit(stream.file, data)
        forwarded = logs.job_id in self._outlets
        for (name, caller), line in lines:
            if forwarded or caller or stream.number == STDERR:
                text = shown(line)
                if stream.number == STDERR:
                    logs.tail.append(text)
                self._route(logs, caller, (stream.number, name, logs.pid, text))

    def _end(self, stream: Stream) -> None:
        if stream.timer is not None:
            stream.timer.cancel()
        if stream.fd >= 0:
            self._reactor.unwatch(stream.fd)
            system.close(stream.fd)
            stream.fd = -1
        stream.file.close()

    def _read_all(self, logs: WorkerLogs, stream: Stream) -> None:
        """Reads at most a pipe's capacity, since a process may keep writing."""
        for _ in range(64):
            if stream.fd < 0 or not self._read(logs, stream):
                break

    def add_error_line(self, logs: WorkerLogs, text: str) -> None:
        """Adds a line to the stderr of a worker that can no longer write it."""
        stream = logs.streams[1]
        self._read_all(logs, stream)
        self._lines(logs, stream, [(stream.splitter.source, text.encode())])

    def finish(self, logs: WorkerLogs) -> None:
        """Reads and closes a reaped process's pipes, up to their capacity. Deletes the oldest workers' files."""
        for stream in logs.streams:
            self._read_all(logs, stream)
            if stream.fd >= 0:
                self._lines(logs, stream, stream.splitter.finish())
                self._end(stream)
        config = self._reactor.config
        files = [stream.file for stream in logs.streams]
        self._ended.add(logs.pid, files, config.log_ended_files_max, config.log_ended_bytes_max)
