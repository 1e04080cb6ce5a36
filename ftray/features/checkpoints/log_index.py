"""Finds the newest record of a key in the logs of a checkpoint directory.

Role: shell, in the driver; methods block for a bounded time, in any thread.

Rules
- A function's logs are read when its first call is looked up: in parallel, and the largest first, since a merged log
  makes its parts unnecessary. Each entry has the id of its original log, so the order of reading does not matter.
- The first lookup waits `OUTAGE_WAIT_S` for an outage to end, since a miss repeats work. Later ones retry now and then.
- A log that is gone was merged or deleted by another job, so the directory is listed again.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from struct import Struct

from ftray.base import system
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.deadlines import result_of
from ftray.features.checkpoints.directory import Directory
from ftray.features.checkpoints.formats import FormatError
from ftray.features.checkpoints.log_merger import LogMerger
from ftray.features.checkpoints.merging import WHOLE_BYTES_MAX, Log
from ftray.features.checkpoints.outages import Activity, is_permanent
from ftray.features.checkpoints.spilling_map import SpillingMap
from ftray.features.checkpoints.storage import Stat

OUTAGE_WAIT_S = 5.0
RETRY_S = 0.25
LISTINGS_MAX = 5
INDEXED_BYTES_MAX = 200
"""In a folder, a frame up to this size is kept in the index, which saves reading it again."""
WINDOW_BYTES, WINDOWS_MAX = 128 << 10, 8
"""Other frames are read with those that follow them, which are usually wanted next."""
OWN = b"\xff" * 16
"""The origin of this job's records, which are newer than all that it reads."""
_POINTER = Struct("<cIQI")
"""`_POINTS`, the number of a log, and the offset and size of a frame."""
_POINTS = b"\xc1"
"""No record starts with this byte."""
_STAT = Struct("<Qq")


class LogIndex:
    def __init__(self, directory: Directory, merger: LogMerger) -> None:
        self._directory = directory
        self._merger = merger
        self._points = directory.storage.appends
        self._lock = system.RLock()
        self._loading = system.RLock()
        self._entries = SpillingMap()
        """Key -> the origin, then a `_POINTER` or the record. A value file's name -> its `_STAT` in the listing."""
        self._logs: list[str] = []
        self._numbers: dict[str, int] = {}
        self._windows: dict[int, tuple[int, bytes]] = {}
        """By the number of a log: an offset, and the bytes from there on."""
        self._unread: dict[str, dict[str, int | None]] = {}
        """By group: the logs of other jobs that are not indexed yet, with their sizes if the listing has them."""
        self.is_listed = False
        self.has_listed_stats = False
        self.earlier_groups: frozenset[str] = frozenset()

    def close(self) -> None:
        with self._lock:
            self._entries.close()

    # --- listing ------------------------------------------------------------------------------------------------------

    def list_once(self) -> None:
        """Raises OSError."""
        if not self.is_listed:
            unread = self._list()
            with self._lock:
                if not self.is_listed:
                    self._unread = unread
                    self.earlier_groups = frozenset(unread)
                    self.is_listed = True

    def _list(self) -> dict[str, dict[str, int | None]]:
        try:
            listing = self._directory.bounded.listing()
        except FileNotFoundError:  # An object store has no empty folders.
            return {}
        logs: dict[str, dict[str, int | None]] = {}
        for name, stat in listing.items():
            if (parsed := formats.parse_name(name)) is None:
                continue
            if parsed.kind == "log":
                logs.setdefault(parsed.group, {})[name] = None if stat is None else stat.size
            elif parsed.kind == "value" and stat is not None:
                self.has_listed_stats = True
                with self._lock:
                    self._entries.set(name.encode(), _STAT.pack(*stat))
        for names in logs.values():
            self._directory.on_log_seen(max(names))
        return logs

    def listed_stat(self, name: str) -> Stat | None:
        """What the listing said of a value's file. Raises OSError."""
        with self._lock:
            data = self._entries.get(name.encode())
        return None if data is None else Stat(*_STAT.unpack(data))

    # --- entries ------------------------------------------------------------------------------------------------------

    def get(self, function: str, key: bytes) -> bytes | None:
        """The encoded record; None also if it cannot be read, which has been reported."""
        if not self.is_listed or (self._unread and formats.group_of(function) in self._unread):
            self._load(function)
        name = ""
        try:
            with self._lock:
                entry = self._entries.get(key)
            if entry is None:
                return None
            if not entry.startswith(_POINTS, len(OWN)):
                return entry[len(OWN) :]
            _, number, offset, size = _POINTER.unpack_from(entry, len(OWN))
            name = self._logs[number]
            frame = self._read_frame(number, offset, size)
            return None if frame is None else formats.content_of(frame, key)
        except (OSError, FormatError) as error:
            self._directory.warn_unusable(function, name, error)
            return None

    def _read_frame(self, number: int, offset: int, size: int) -> bytes | None:
        start, data = self._windows.get(number, (0, b""))
        if not start <= offset <= start + len(data) - size:
            if self._directory.is_paused(Activity.READ_LOGS):
                return None
            try:
                with self._directory.attempt(Activity.READ_LOGS):
                    data = self._directory.bounded.read(self._logs[number], start := offset, max(size, WINDOW_BYTES))
            except FileNotFoundError:
                raise
            except OSError:
                return None
            with self._lock:
                if len(self._windows) >= WINDOWS_MAX:
                    del self._windows[next(iter(self._windows))]
                self._windows[number] = start, data
        return data[offset - start : offset - start + size]

    def add_own(self, name: str, offset: int, frames: list[tuple[bytes, bytes]]) -> None:
        """Indexes the keys and frames that this job has written to a log, from `offset` on."""
        with self._lock:
            self._windows.pop(self._numbers.get(name, -1), None)  # It may have the bytes of a write that failed.
            for key, frame in frames:
                self._set(OWN, name, offset, key, frame)
                offset += len(frame)

    def _set(self, origin: bytes, name: str, offset: int, key: bytes, frame: bytes) -> None:
        if self._points and len(frame) > INDEXED_BYTES_MAX:
            if (number := self._numbers.setdefault(name, len(self._logs))) == len(self._logs):
                self._logs.append(name)
            self._entries.set(key, origin + _POINTER.pack(_POINTS, number, offset, len(frame)))
        elif not frame.startswith(_POINTS, formats.CONTENT_AT):
            self._entries.set(key, origin + frame[formats.CONTENT_AT :])

    # --- reading logs -------------------------------------------------------------------------------------------------

    def _load(self, function: str) -> None:
        directory = self._directory
        with self._loading:
            if directory.is_paused(Activity.READ_LOGS):
                return
            while True:
                try:
                    with directory.attempt(Activity.READ_LOGS):
                        self.list_once()
                        self._read_group(function)
                    return
                except OSError:
                    waited_s = directory.outages.failing_for_s(Activity.READ_LOGS, system.monotonic())
                    if self._points or not 0 < waited_s < OUTAGE_WAIT_S:
                        return
                    system.sleep(RETRY_S)

    def _read_group(self, function: str) -> None:
        """Raises OSError. What has not been read then stays in `_unread`."""
        group = formats.group_of(function)
        unread = self._unread.get(group, {})
        seen: set[str] = set()
        for _ in range(LISTINGS_MAX):
            before = set(unread)
            if not self._read_logs(function, unread):
                break
            seen |= before
            unread.update((name, size) for name, size in self._list().get(group, {}).items() if name not in seen)
        self._unread.pop(group, None)

    def _read_logs(self, function: str, unread: dict[str, int | None]) -> bool:
        """Reads logs, and removes the finished ones from `unread`. Returns whether some no longer existed."""
        sizes = dict(unread)
        group = formats.group_of(function)
        names = sorted(sizes, key=lambda name: sizes[name] or 0, reverse=True)
        most = min(sizes[names[0]] or WHOLE_BYTES_MAX, WHOLE_BYTES_MAX) if names else 0
        gone: list[str] = []
        failure: OSError | None = None
        wanted = (name for name in names if name in unread)
        for name, outcome in self._directory.bounded.each(partial(self._open, sizes), wanted, most):
            try:
                log = result_of(outcome)
                self._discard_merged(group, self._index(function, name, log) if name in unread else [], unread)
            except FileNotFoundError:
                gone.append(name)
                continue
            except FormatError as error:
                self._directory.warn_unusable(function, name, error)
            except OSError as error:
                if not (self._points and is_permanent(error)):
                    failure = error
                    if isinstance(error, TimeoutError):
                        break
                    continue
                self._directory.warn_unusable(function, name, error)
            unread.pop(name, None)
        if failure is not None:
            raise failure
        gone = [name for name in gone if name in unread]
        unread.clear()
        return bool(gone)

    def _discard_merged(self, group: str, parts: Iterable[bytes], unread: dict[str, int | None]) -> None:
        """Skips the unread logs whose records a merged log contains."""
        replaced = [each for part in parts if (each := formats.log_name_of(group, part)) in unread]
        self._merger.discard(replaced)
        for each in replaced:
            del unread[each]

    def _open(self, sizes: dict[str, int | None], name: str) -> Log:
        return self._directory.bounded.open_log(name, sizes[name] or self._directory.storage.stat(name).size)

    def _index(self, function: str, name: str, log: Log) -> list[bytes]:
        """Returns the ids of the logs that this one replaces."""
        for origin, offset, key, frame in log:
            with self._lock:
                if (entry := self._entries.get(key)) is None or entry[: len(origin)] <= origin:
                    self._set(origin, name, offset, key, frame)
        if log.is_whole and isinstance(log.content, bytes):
            self._merger.add(function, name, log.content)
        return log.replaced()
