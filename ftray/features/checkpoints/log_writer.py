"""Writes a job's records and the large values that pass through its driver, and keeps them while that fails.

Role: shell, in the driver. Any thread may call any method; those that write block. An append to a folder is not bounded
in time, which saves a thread switch for each commit: `commits.py` stops waiting for it instead.

Rule: a job appends only to logs that it has created, so jobs share a directory without locks. At a URL each batch is a
new log.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from ftray.base import system
from ftray.features.checkpoints import formats, merging
from ftray.features.checkpoints.backlog import Backlog, Batch
from ftray.features.checkpoints.deadlines import write_creating
from ftray.features.checkpoints.directory import Directory
from ftray.features.checkpoints.formats import Large, Record, Title
from ftray.features.checkpoints.log_index import LogIndex
from ftray.features.checkpoints.log_merger import LogMerger
from ftray.features.checkpoints.outages import Activity, is_full, is_permanent
from ftray.features.checkpoints.storage import shown

BATCH_MAX = 20_000
BATCH_BYTES_MAX = 16 << 20
TRIAL_MAX = 8
"""While writes fail, an attempt begins with so many records, which bounds its cost."""


class LogWriter:
    def __init__(self, directory: Directory, index: LogIndex, merger: LogMerger) -> None:
        self._directory = directory
        self._storage = directory.storage
        self._index = index
        self._merger = merger
        self._lock = system.RLock()
        """The lock of the backlog. It is never held while writing."""
        self._writing = system.Lock()
        self.backlog = Backlog()
        self._growing: dict[str, tuple[str, int]] = {}
        """By function, in a folder: the name and size of the log that this job appends to."""
        self._marker: tuple[str, str, bytes] | None = None
        """At a URL: the function, name and content of the empty log that `own_log` writes."""

    def add(self, function: str, key: bytes, record: Record, bounded: bool) -> None:
        with self._lock:
            self.backlog.add(function, key, record, bounded)

    def waiting(self, function: str, key: bytes) -> Record | None:
        records = self.backlog.records.get(function)
        return None if records is None else records.get(key)

    def count_dropped(self) -> None:
        with self._lock:
            self.backlog.dropped += 1

    def unstored(self) -> int:
        with self._lock:
            return self.backlog.unstored()

    # --- records ------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Makes the records that wait now durable, with one sync for each function, unless that fails."""
        with self._writing, suppress(OSError):
            with self._lock:
                counts = [(function, len(records)) for function, records in self.backlog.records.items()]
            for function, count in counts:
                while count > 0:
                    most = BATCH_MAX if self._directory.outages.error(Activity.WRITE_LOGS) is None else TRIAL_MAX
                    with self._lock:
                        batch = self.backlog.oldest(function, most, BATCH_BYTES_MAX)
                    with self._directory.attempt(Activity.WRITE_LOGS):
                        dropped = self._write(function, batch)
                    with self._lock:
                        self.backlog.remove(function, batch)
                        self.backlog.dropped += dropped
                    count -= len(batch)

    def _write(self, function: str, batch: Batch) -> int:
        """Returns the number of records that can never be written."""
        frames = [(key, frame) for key, record in batch if (frame := self._frame(function, key, record))]
        if frames:
            name, offset = self._append(function, b"".join([frame for _, frame in frames]))
            self._index.add_own(name, offset, frames)
        return len(batch) - len(frames)

    def _frame(self, function: str, key: bytes, record: Record) -> bytes:
        for large in record.values:
            if isinstance(large, Large) and (self._storage.appends or not large.stamp):
                name = formats.value_name(formats.group_of(function), large.digest)
                try:
                    large.stamp = (self._storage if self._storage.appends else self._directory.bounded).stat(name).stamp
                except FileNotFoundError:
                    return self._refuse(function, "the file of a large result has been deleted")
        content = formats.encode_record(record)
        if len(content) + len(key) > formats.FRAME_BYTES_MAX:
            return self._refuse(function, f"the small results of a call exceed {formats.FRAME_BYTES_MAX:,} bytes")
        return formats.frame(key, content)

    def _refuse(self, function: str, why: str) -> bytes:
        text = f"a result of {function} cannot be stored in {shown(self._storage)}: {why}. It will be computed again"
        self._directory.warn(function, "write", text)
        return b""

    def _append(self, function: str, frames: bytes) -> tuple[str, int]:
        """Returns the log, and the offset of the frames. On a full disk, the next frames overwrite these."""
        if function in self._growing:
            name, offset = self._growing[function]
            try:
                self._storage.append(name, offset, frames)
            except OSError as error:
                if is_full(error):
                    raise
                del self._growing[function]  # It was deleted, or its handle is stale.
            else:
                self._growing[function] = name, offset + len(frames)
                return name, offset
        name = self._new_name(function)
        if self._storage.appends:
            start = formats.log_start(Title(function, system.wall_time(), formats.GROWING))
            write_creating(self._storage, name, (start, frames))
            self._growing[function] = name, len(start) + len(frames)
            return name, len(start)
        data = merging.complete_log(function, system.wall_time(), frames)
        self._directory.bounded.write(name, (data,))
        self._merger.add(function, name, data)
        return name, len(data) - len(frames)

    def _new_name(self, function: str) -> str:
        try:
            self._index.list_once()  # The name must be newer than those in the directory.
        except OSError as error:
            if not is_permanent(error):
                raise
        return self._directory.new_log_name(function)

    # --- the marker ---------------------------------------------------------------------------------------------------

    def own_log(self, function: str) -> str | None:
        """The name of a file that this job has made: whoever sees it sees this directory. None in an outage."""
        directory = self._directory
        if self._skips_values():
            return None
        directory.no_prune.wait()  # A new value may have the name of one that is being deleted.
        try:
            if (growing := self._growing.get(function)) is not None:
                with suppress(FileNotFoundError):
                    directory.bounded.stat(growing[0])
                    return growing[0]
            with directory.attempt(Activity.WRITE_LOGS):
                if self._storage.appends:
                    return directory.bounded.call(partial(self._start_log, function))
                if self._marker is None:
                    content = merging.complete_log(function, system.wall_time(), b"")
                    self._marker = function, directory.new_log_name(function), content
                directory.bounded.write(self._marker[1], (self._marker[2],))  # each time, which tests the directory
                return self._marker[1]
        except OSError:
            return None

    def _start_log(self, function: str) -> str:
        with self._writing:
            return self._append(function, b"")[0]

    def release_marker(self) -> None:
        if self._marker is not None:
            self._merger.add(*self._marker)

    # --- values -------------------------------------------------------------------------------------------------------

    def _skips_values(self) -> bool:
        """Whether a write would fail only after a long wait. The retries of `flush_values` find the outage's end."""
        directory = self._directory
        return bool(self.backlog.values and directory.outages.is_slow(Activity.WRITE_VALUES)) or directory.is_stalled()

    def accepts_values(self, size: int) -> bool:
        """False if values of this size would be neither written nor kept."""
        has_failed = partial(self._directory.outages.has_just_failed, now_s=system.monotonic())
        is_failing = has_failed(Activity.WRITE_LOGS) or has_failed(Activity.WRITE_VALUES) or self._skips_values()
        return not is_failing or self.backlog.has_room_for_value(size)

    def write_value(self, name: str, chunks: Sequence[bytes]) -> bool:
        """False if the file is neither written nor kept for a retry."""
        directory = self._directory
        if not self._skips_values():
            directory.no_prune.wait()
            with suppress(OSError), directory.attempt(Activity.WRITE_VALUES):
                directory.bounded.write(name, chunks)
                return True
        if self.backlog.has_room_for_value(sum(map(len, chunks))):
            data = b"".join(chunks)
            with self._lock:
                return self.backlog.add_value(name, data)
        return False

    def flush_values(self) -> None:
        """Writes the values that wait, and then their records, unless that fails."""
        with self._lock:
            names = sorted(self.backlog.values, key=lambda name: len(self.backlog.values[name]))
        with suppress(OSError):
            for name in names:
                if (data := self.backlog.values.get(name)) is not None:
                    with self._directory.attempt(Activity.WRITE_VALUES):
                        self._directory.bounded.write(name, (data,))
                    with self._lock:
                        self.backlog.remove_value(name)
                    self.flush()
