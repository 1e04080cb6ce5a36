"""Removes the results that no current code can use, for `ftray checkpoints prune`.

Role: shell. It needs no cluster, and unpickles nothing. A result is removed if a newer one has its key, or if one of
its code tags is obsolete (`runs.py`).

Rules
- The steps are: delete the files of removed values, write each affected log anew, delete the old log, and at last
  delete spent runs. So an interruption loses nothing that is kept, and the next prune still finds the rest.
- Nothing is changed while a job runs. A job of an earlier release records no run, so a function is also left alone if
  its logs change, and a value that no record names stays: its record may be on its way.
- A job that starts during the deletes waits for them, because it finds the prune's file (`run_recorder.py`).
- Silence does not prove that a job has ended, and a job may fail if a value that it holds is deleted. So only the user
  can declare a silent job ended.
- A function with a log that cannot be read completely is left alone.
"""

from __future__ import annotations

import mmap
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from ftray.base import system
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.catalog import Files, delete_files, groups_in, list_files
from ftray.features.checkpoints.deadlines import BoundedStorage, result_of
from ftray.features.checkpoints.directory import cause_of, problem_of
from ftray.features.checkpoints.formats import AUXILIARY_PREFIX, CONTENT_AT, FormatError, Large, Title
from ftray.features.checkpoints.merging import WHOLE_BYTES_MAX, Log
from ftray.features.checkpoints.outages import is_full
from ftray.features.checkpoints.run_recorder import SILENCE_S, is_running, this_driver
from ftray.features.checkpoints.runs import Driver, Run, decode_run, encode_run, find_obsolete, split_tags
from ftray.features.checkpoints.spilling_map import SpillingMap
from ftray.features.checkpoints.storage import Storage, shown

RUN_BYTES_MAX = 64 << 20
_ORIGIN_BYTES = 16


class _Function:
    """The files of one function, and what is to be removed from them. The methods raise OSError and FormatError."""

    def __init__(self, storage: BoundedStorage, group: str, files: Files) -> None:
        self._storage = storage
        self._group = group
        self._files = files
        self.name = ""
        self.results = self.kept = self.size_bytes = 0
        self._sizes: dict[str, int] = {}
        """The size of each log when it was listed."""
        self._removed: dict[str, set[int]] = {}
        """The offsets of the frames to remove, by log."""
        self._spent_logs: set[str] = set()
        """The logs from which nothing needs to be copied."""
        self._values: set[str] = set()

    @property
    def has_work(self) -> bool:
        return bool(self._removed or self._spent_logs)

    def _log_sizes(self, files: Files) -> dict[str, int]:
        return {name: (stat or self._storage.stat(name)).size for name, stat in files.items() if name.endswith(".log")}

    def _logs(self, names: list[str]) -> Iterator[tuple[str, Log]]:
        storage = self._storage
        for name, outcome in storage.each(lambda x: storage.open_log(x, self._sizes[x]), names, WHOLE_BYTES_MAX):
            yield name, result_of(outcome)

    def plan(self, obsolete_tags: set[bytes]) -> None:
        self._sizes = self._log_sizes(self._files)
        with closing(SpillingMap()) as newest:
            self._find_newest(newest)
            self._choose(newest, obsolete_tags)
        if self.results and not self.kept and not any(name.endswith(".progress") for name in self._files):
            self._spent_logs = set(self._sizes)  # Nothing needs their auxiliary records.
        self.size_bytes += sum((self._files[name] or self._storage.stat(name)).size for name in self._values)

    def _find_newest(self, newest: SpillingMap) -> None:
        """Maps each key to the origin and the digest of the frame that a job would use."""
        for _, log in self._logs(list(self._sizes)):
            for origin, _, key, frame in log:
                if (newest.get(key) or b"")[:_ORIGIN_BYTES] <= origin:
                    newest.set(key, origin + xxh3_128_digest(frame))
            self.name = next((title.function for title in log.titles.values()), self.name)
            self._spent_logs |= {formats.log_name_of(self._group, part) for part in log.replaced()} & self._sizes.keys()

    def _choose(self, newest: SpillingMap, obsolete_tags: set[bytes]) -> None:
        kept_values: set[str] = set()
        for name, log in self._logs(sorted(self._sizes.keys() - self._spent_logs)):
            keeps_frames = False
            for origin, offset, key, frame in log:
                is_newest = newest.get(key) == origin + xxh3_128_digest(frame)
                if key.startswith(AUXILIARY_PREFIX):
                    keeps_frames |= is_newest
                    continue
                record = formats.decode_record(frame[CONTENT_AT:])
                values = (formats.value_name(self._group, x.digest) for x in record.values if isinstance(x, Large))
                if is_newest and obsolete_tags.isdisjoint(split_tags(record.code_tags)):
                    keeps_frames = True
                    self.kept += 1
                    kept_values.update(values)
                else:
                    self.results += 1
                    self.size_bytes += len(frame)
                    self._values.update(values)
                    self._removed.setdefault(name, set()).add(offset)
            if name in self._removed and not keeps_frames:
                self._spent_logs.add(name)
        self._values = (self._values - kept_values) & self._files.keys()

    def remove(self, list_if_idle: Callable[[], Files]) -> None:
        """`list_if_idle` lists the directory, and raises if a job has started."""
        if self._values:
            _announce(self._storage, this_driver())
        self._check_unchanged(list_if_idle())
        delete_files(self._storage, sorted(self._values))
        for name, log in self._logs(sorted(self._removed.keys() - self._spent_logs)):
            self._copy_kept(name, log)
        self._check_unchanged(list_if_idle())
        delete_files(self._storage, sorted(self._spent_logs | self._removed.keys()))

    def _check_unchanged(self, listing: Files) -> None:
        if self._log_sizes(groups_in(listing).get(self._group, {})) != self._sizes:
            raise OSError("another program is changing its logs")

    def _copy_kept(self, name: str, log: Log) -> None:
        """Writes a merged log that replaces this one, so the records keep their order among all logs."""
        origins: set[bytes] = set()
        with tempfile.TemporaryFile() as spool:

            def begin(origin: bytes) -> None:
                if origin not in origins:
                    origins.add(origin)
                    spool.write(formats.title_frame(Title(self.name, 0, origin=origin)))

            for origin, offset, _, frame in log:
                begin(origin)
                if offset not in self._removed[name]:
                    spool.write(frame)
            for origin in (*log.replaced(), formats.log_id(name)):
                begin(origin)
            spool.flush()
            frames = memoryview(mmap.mmap(spool.fileno(), 0, access=mmap.ACCESS_READ))
        start = formats.log_start(Title(self.name, system.wall_time(), len(frames)))
        copy = formats.log_name(self._group, formats.sequence_of(name) + 1, system.urandom(8))
        self._storage.write(copy, (start, frames))
        self._sizes[copy] = len(start) + len(frames)
        if self._storage.stat(name).size != self._sizes[name]:  # The copy would hide what was appended.
            delete_files(self._storage, [copy])


def _announce(storage: BoundedStorage, driver: Driver | None) -> None:
    """Tells jobs which process deletes values. None means that it has stopped, and that their records may be left."""
    run = Run(program=b"", script="prune", sources=b"", definitions=[], started_s=system.wall_time(), driver=driver)
    try:
        storage.write(formats.PRUNING_NAME, (encode_run(run),))
    except OSError as error:
        if not is_full(error):  # A full disk is a reason to prune.
            raise


def _run_files(listing: Files) -> list[str]:
    return sorted(name for name in listing if formats.is_run_name(name) and name.endswith(".run"))


def _read_runs(storage: BoundedStorage, listing: Files) -> dict[str, Run]:
    """Raises CheckpointError, since a run that cannot be read may need any result."""
    runs = {}
    for name in _run_files(listing):
        try:
            size = (listing[name] or storage.stat(name)).size
            runs[name] = decode_run(storage.read(name, 0, min(size, RUN_BYTES_MAX)))
        except (OSError, FormatError) as error:
            raise CheckpointError(
                f"nothing was pruned, because {shown(storage.storage)}/{name}, which says what code a program uses, "
                f"{problem_of(error)}. Try again. If the file is damaged, delete it and run the directory's programs "
                "once more"
            ) from None
    return runs


def prune_checkpoints(
    storage: Storage,
    dry_run: bool = False,
    confirm: Callable[[dict[str, Any]], None] = lambda answer: None,
    assume_ended: bool = False,
) -> dict[str, Any]:
    """Returns what was removed, or with `dry_run` what would be. Unless that is nothing, `confirm` receives it first,
    and may raise. `assume_ended` says that the silent jobs have ended. Raises CheckpointError."""
    bounded = BoundedStorage(storage)
    listing = list_files(bounded)
    runs = _read_runs(bounded, listing)
    running, silent = _unended_jobs(runs)
    if running and not dry_run:
        raise CheckpointError(
            f"nothing was pruned, because {running[0]} is using {shown(storage)}. Try again when it has ended. A job "
            f"that was killed on another machine counts as running for {SILENCE_S / 60:.0f} more minutes"
        )
    if silent and not dry_run and not assume_ended:
        raise CheckpointError(
            f"nothing was pruned, because {', '.join(silent)} may still use {shown(storage)}: no end is recorded, and "
            "a silent job may only be frozen or cut off. If you know that none of them runs, add --assume-ended"
        )
    obsolete = find_obsolete(runs)
    functions, problems = _plan(bounded, listing, obsolete.tags)
    answer = {"directory": shown(storage), **_totals(functions), "dry_run": dry_run}
    answer.update(running=running, silent=silent, problems=problems)
    if dry_run:
        return answer
    if answer["results"]:
        confirm(answer)
    _remove(bounded, functions, runs)
    with suppress(OSError):
        _list_if_idle(bounded, runs)
        spent = [] if problems else obsolete.runs
        killed = [name for name, run in runs.items() if run.driver is not None and name not in spent]
        for name in killed:  # A later prune need not be told again, and may run on another machine.
            bounded.write(formats.run_name(system.urandom(16)), (encode_run(replace(runs[name], driver=None)),))
        delete_files(bounded, [*spent, *killed])
    return answer


def _remove(storage: BoundedStorage, functions: list[_Function], runs: dict[str, Run]) -> None:
    """Raises CheckpointError."""
    try:
        for function in functions:
            if function.has_work:
                function.remove(partial(_list_if_idle, storage, runs))
    except BaseException as error:
        with suppress(OSError):
            storage.stat(formats.PRUNING_NAME)
            _announce(storage, None)
        if not isinstance(error, OSError | FormatError):
            raise
        raise CheckpointError(
            f"pruning {shown(storage.storage)} has stopped at {function.name}: {_problem(error)}. No result that is in "
            "use was lost. Run the command again"
        ) from None
    with suppress(OSError):
        storage.delete(formats.PRUNING_NAME)


def _unended_jobs(runs: dict[str, Run]) -> tuple[list[str], list[str]]:
    """Describes the jobs that are running, and those that have fallen silent."""
    running: list[str] = []
    silent: list[str] = []
    for run in runs.values():
        if run.driver is not None and (state := is_running(run)) is not False:
            (running if state else silent).append(f"{run.script} (process {run.driver.pid} on {run.driver.host})")
    return running, silent


def _plan(storage: BoundedStorage, listing: Files, obsolete_tags: set[bytes]) -> tuple[list[_Function], list[str]]:
    """The functions that can be pruned, and why the others cannot."""
    functions = []
    problems = []
    for group, files in groups_in(listing).items():
        function = _Function(storage, group, files)
        try:
            function.plan(obsolete_tags)
        except (OSError, FormatError) as error:
            problems.append(f"{function.name or f'ftray-{group}-*'} is not pruned: {_problem(error)}")
        else:
            functions.append(function)
    return sorted(functions, key=lambda function: function.name), problems


def _list_if_idle(storage: BoundedStorage, runs: dict[str, Run]) -> Files:
    listing = list_files(storage, may_be_gone=True)
    with suppress(CheckpointError):
        if _read_runs(storage, listing) == runs:
            return listing
    raise OSError("a job has used the directory meanwhile")


def _problem(error: Exception) -> str:
    return f"one of its logs {error}" if isinstance(error, FormatError) else cause_of(error).rstrip(".")


def _totals(functions: list[_Function]) -> dict[str, Any]:
    counts = ("results", "size_bytes", "kept")
    rows = [{"function": x.name, **{count: getattr(x, count) for count in counts}} for x in functions if x.name]
    return {"checkpoints": rows, **{count: sum(getattr(x, count) for x in functions) for count in counts}}
