"""Maps keys to their newest records in a checkpoint directory, in the driver.

Role: shell. Any thread may call any method; those that block say so. It joins `log_index.py`, `log_writer.py` and
`log_merger.py`, and has a thread for the work that nobody waits for: merging, and retrying large values.

Rules
- Only a directory that can neither store nor supply a result, for a reason that waiting will not end, is refused.
- After that, whatever cannot be read is a miss, and whatever cannot be written is retried. Neither is an error.
- A large value is trusted without being read if its file has the recorded size and modification time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty

from xxhash import xxh3_128

from ftray.base import system
from ftray.base.wire.threads import start_thread
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.directory import Directory, cause_of, remedy_for
from ftray.features.checkpoints.formats import HEADER_BYTES, FormatError, Large, Record
from ftray.features.checkpoints.log_index import LogIndex
from ftray.features.checkpoints.log_merger import LogMerger
from ftray.features.checkpoints.log_writer import LogWriter
from ftray.features.checkpoints.outages import Activity, is_full, is_permanent
from ftray.features.checkpoints.storage import Stat, Storage, shown

log = logging.getLogger("ftray.checkpoints")

CHUNK_BYTES = 4 << 20
RETRY_S = 1.0
FINISH_RETRY_S = 5.0
"""At the job's end, writes that fail are retried for this long."""
FINISH_MERGE_S = 15.0
"""No merge begins later than this after the job's end."""
VERIFIED_MAX = 10_000


def read_value(read: Callable[[int, int], bytes], large: Large) -> Iterator[bytes]:
    """The value in a file, in chunks. Raises FormatError, at the latest after the last chunk."""
    digest = xxh3_128()
    for offset in range(0, large.size, CHUNK_BYTES):
        count = min(CHUNK_BYTES, large.size - offset)
        if offset:
            chunk = read(HEADER_BYTES + offset, count)
        else:
            chunk = read(0, HEADER_BYTES + count)
            formats.check_header(chunk, formats.VALUE_MAGIC)
            chunk = chunk[HEADER_BYTES:]
        if len(chunk) != count:
            raise FormatError("is cut short")
        digest.update(chunk)
        yield chunk
    if digest.digest() != large.digest:
        raise FormatError("is damaged")


class CheckpointStore:
    def __init__(self, storage: Storage) -> None:
        """Creates and lists the directory. Blocks. Raises CheckpointError."""
        self.storage = storage
        self.directory = directory = Directory(storage)
        self.warn = directory.warn
        self._merger = LogMerger(directory, self._wake)
        self._index = LogIndex(directory, self._merger)
        self.writer = LogWriter(directory, self._index, self._merger)
        self._verified: dict[str, Stat] = {}
        self._wakes: system.SimpleQueue[None] = system.SimpleQueue()
        self._starting = system.Lock()
        self._merging = system.Lock()
        self._has_thread = self._ending = False
        self._merges_until_s = inf
        try:
            self._open()
        except (OSError, ValueError) as error:
            raise CheckpointError(
                f"the checkpoint directory {shown(storage)} cannot be used: {cause_of(error).rstrip('.')}. Give a "
                "folder, or a URL in a bucket that exists, that this program may list, read and write"
            ) from None

    def _open(self) -> None:
        directory = self.directory
        started_s = system.monotonic()
        refusal: OSError | None = None
        try:
            directory.bounded.call(self.storage.create)
            directory.bounded.write(formats.PROBE_NAME, ())
        except OSError as error:
            refusal = error
        if refusal is None or is_permanent(refusal) or is_full(refusal):
            try:
                self._index.list_once()
            except OSError as error:  # Otherwise the first lookup tries again.
                if is_permanent(error):
                    raise refusal or error from None
        if refusal is None:
            try:
                directory.bounded.delete(formats.PROBE_NAME)
            except OSError as error:
                self._merger.may_delete &= not (isinstance(error, PermissionError) and is_permanent(error))
        elif is_permanent(refusal) and self._index.is_listed and not self._index.earlier_groups:
            raise refusal
        else:
            directory.on_failure(Activity.WRITE_LOGS, refusal, started_s)

    def had_logs(self, function: str) -> bool:
        """Whether the function had logs when this job first listed the directory; True while an outage hides that."""
        return not self._index.is_listed or formats.group_of(function) in self._index.earlier_groups

    def was_empty(self) -> bool:
        """Whether no function had logs when this job first listed the directory."""
        return self._index.is_listed and not self._index.earlier_groups

    def relies_on_listing(self) -> bool:
        """Whether a lookup may take a value's file to exist because it was listed."""
        return self._index.has_listed_stats or not self._index.is_listed

    # --- reading ------------------------------------------------------------------------------------------------------

    def lookup(self, function: str, key: bytes, verify: bool = False) -> Record | None:
        """Blocks. `verify`: reads large values, even if their files look unchanged."""
        if self.relies_on_listing():
            self.directory.no_prune.wait()  # Logs that are read earlier may name values that a prune has deleted.
        name = ""
        try:
            record = self.writer.waiting(function, key)
            if record is None:
                if (content := self._index.get(function, key)) is None:
                    return None
                record = formats.decode_record(content)
            for large in record.values:
                if isinstance(large, Large):
                    if self.directory.is_paused(Activity.READ_VALUES):
                        return None
                    name = formats.value_name(formats.group_of(function), large.digest)
                    self._check_value(name, large, verify)
        except (FileNotFoundError, FormatError) as error:
            self.directory.warn_unusable(function, name, error)
            return None
        except OSError:
            return None
        return record

    def _check_value(self, name: str, large: Large, verify: bool) -> None:
        self.directory.no_prune.wait()
        found = None if self.directory.is_listing_stale else self._index.listed_stat(name)
        if found is None or not self._is_unchanged(name, found, large):
            with self.directory.attempt(Activity.READ_VALUES):
                found = self.directory.bounded.stat(name)
        if found.size != HEADER_BYTES + large.size:
            raise FormatError("has the wrong size")
        if verify or not self._is_unchanged(name, found, large):
            for _ in read_value(partial(self.read, name), large):
                pass
            if len(self._verified) >= VERIFIED_MAX:
                self._verified.clear()
            self._verified[name] = found

    def _is_unchanged(self, name: str, found: Stat, large: Large) -> bool:
        """A server may give milliseconds in a listing, and whole seconds for one object."""
        unit = 1 if self.storage.appends else 10**9
        stamps = (large.stamp // unit, self._verified[name].stamp // unit if name in self._verified else None)
        return found.size == HEADER_BYTES + large.size and found.stamp // unit in stamps

    def read(self, name: str, offset: int, count: int, insists: bool = False) -> bytes:
        """From a value's file, also if it has not been written yet. `insists`: tries even if the last attempt hung.
        Blocks. Raises OSError."""
        if (data := self.writer.backlog.values.get(name)) is not None:
            return data[offset : offset + count]
        outages = self.directory.outages
        if not insists and outages.is_slow(Activity.READ_VALUES) and self.directory.is_paused(Activity.READ_VALUES):
            raise OSError(cause_of(outages.error(Activity.READ_VALUES) or OSError()))
        with self.directory.attempt(Activity.READ_VALUES):
            return self.directory.bounded.read(name, offset, count)

    # --- writing ------------------------------------------------------------------------------------------------------

    def write_value(self, name: str, chunks: Sequence[bytes]) -> bool:
        """See `LogWriter.write_value`. Blocks."""
        kept = self.writer.write_value(name, chunks)
        if self.writer.backlog.values:
            self._wake()
        return kept

    # --- in the background --------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        with self._starting, suppress(RuntimeError):  # Without a thread, the work is left for the job's end.
            if not self._has_thread and not self._ending:
                start_thread("ftray-checkpoint-merges", self._run)
                self._has_thread = True
        if self._wakes.empty():
            self._wakes.put(None)

    def _run(self) -> None:
        while True:
            with suppress(Empty):
                self._wakes.get(timeout=RETRY_S if self.writer.backlog.values else None)
            if self._ending:
                return
            self.writer.flush_values()
            if not self._merge(at_end=False):
                system.sleep(RETRY_S)

    def _merge(self, at_end: bool) -> bool:
        """False after a failure."""

        def goes_on() -> bool:
            return system.monotonic() < self._merges_until_s

        try:
            with self._merging:
                while goes_on() and (at_end or not self._ending) and self._merger.step(at_end, goes_on):
                    pass
        except OSError as error:
            log.debug("logs in %s cannot be merged: %s", shown(self.storage), cause_of(error))
            return False
        return True

    # --- the job's end ------------------------------------------------------------------------------------------------

    def _write_error(self) -> OSError | None:
        outages = self.directory.outages
        return outages.error(Activity.WRITE_LOGS) or outages.error(Activity.WRITE_VALUES)

    def finish(self) -> None:
        """Writes what waits, and merges the small logs. Blocks."""
        self._ending = True
        self._wakes.put(None)
        started_s = system.monotonic()
        backlog = self.writer.backlog
        self._merges_until_s = started_s + FINISH_MERGE_S
        while True:
            self.writer.flush()
            self.writer.flush_values()
            if not (backlog.records or backlog.values):
                break
            error = self._write_error()
            is_hopeless = error is not None and self.storage.appends and (is_permanent(error) or is_full(error))
            if is_hopeless or system.monotonic() - started_s > FINISH_RETRY_S:
                return
            system.sleep(RETRY_S / 4)
        if not self.directory.outages.is_slow(Activity.WRITE_LOGS):
            self.writer.release_marker()
            self._merge(at_end=True)

    def close(self) -> None:
        """Reports what has not been stored."""
        self._ending = True
        self._merges_until_s = -inf
        self._wakes.put(None)
        if count := self.writer.unstored():
            error = self._write_error()
            log.warning(
                "%s could not be stored in %s%s. A later run computes %s again%s",
                f"{count:,} checkpointed result{'s' * (count > 1)}",
                shown(self.storage),
                "" if error is None else f" ({cause_of(error).rstrip('.')})",
                "them" if count > 1 else "it",
                "" if error is None else f". {remedy_for(error)}",
            )
        self._index.close()
