"""Spill files and the threads that write, read and remove them.

Role: shell. The raylet's loop submits jobs and never touches the disk. Results return through a queue and an eventfd
that its reactor watches. `store/spilling.py` decides which jobs to run.

Rules: there are three lanes, each a thread that starts with its first job. So a slow write delays no restore, and
neither delays removals, which free disk space. Files are numbered and written once. They are in the session's `spill/`
folder, which is removed however the node ends. If a thread cannot start, the next job retries; meanwhile writes and
reads fail like disk errors, and removals wait.

Rejected: a thread pool (writes would occupy all of it); a thread per call (no ordering); several writers (one saturates
a disk).
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ftray import system
from ftray.raylet.base.completion_queue import News
from ftray.store.arena import Arena
from ftray.store.spill_io import (
    FULL_ERRORS,
    SpillDamagedError,
    SpillStoppedError,
    read_file,
    unlink_file,
    write_file,
)
from ftray.store.table import Job
from ftray.wire.threads import start_thread

log = logging.getLogger("ftray.raylet")

JOIN_S = 2.0
"""How long `close` waits for a thread; a hung disk must not block the node's exit."""


class Done(NamedTuple):
    """The result of a job."""

    job: Job
    checksum: int = 0
    error: str = ""
    """The error, if any."""
    disk_full: bool = False
    """A write found the disk full."""
    damaged: bool = False
    """A read found the file damaged."""


class _Lane:
    """A thread that runs jobs in order, started by the first one."""

    def __init__(self, name: str, work: Callable[[Job], None]) -> None:
        self._name = name
        self._work = work
        self._todo: system.SimpleQueue[Job | None] = system.SimpleQueue()
        self._thread: system.Thread | None = None

    def submit(self, job: Job) -> None:
        """Raises RuntimeError, and rejects the job, if the thread cannot start."""
        if self._thread is None:
            self._thread = start_thread(self._name, self._run)
        self._todo.put(job)

    def _run(self) -> None:
        while (job := self._todo.get()) is not None:
            self._work(job)

    def close(self) -> bool:
        """Ends the thread. Returns whether it has ended."""
        if self._thread is None:
            return True
        self._todo.put(None)
        self._thread.join(JOIN_S)
        return not self._thread.is_alive()


class SpillFiles:
    """Runs spill, restore and removal jobs in threads. The raylet calls all methods under the reactor's lock."""

    def __init__(self, directory: str, arena: Arena) -> None:
        self._directory = directory
        self._arena = arena
        self._stopped = False
        self._news: News[Done] = News()
        self._writer = _Lane("ftray-spill", self._write)
        self._reader = _Lane("ftray-restore", self._read)
        self._remover = _Lane("ftray-unlink", self._remove)
        self._unwanted: deque[int] = deque()
        """Files that wait for the removal thread to start."""

    def path(self, number: int) -> str:
        return os.path.join(self._directory, str(number))

    def submit(self, job: Job) -> None:
        """Queues a write (`job.file` is 0) or a read. A `Done` follows."""
        try:
            (self._reader if job.file else self._writer).submit(job)
        except RuntimeError as error:
            self._news.say(Done(job, error=str(error)))
        if self._unwanted:
            self.unlink(())

    def unlink(self, numbers: tuple[int, ...]) -> None:
        """Removes files, without a result."""
        self._unwanted += numbers
        while self._unwanted:
            try:
                self._remover.submit(Job(0, 0, 0, self._unwanted[0]))
            except RuntimeError as error:
                log.warning("%d spill files are removed later: %s", len(self._unwanted), error)
                return
            self._unwanted.popleft()

    def fileno(self) -> int:
        """Readable when `take_done` has something."""
        return self._news.fileno()

    def take_done(self) -> list[Done]:
        """The jobs finished since the last call."""
        return self._news.take()

    def close(self) -> None:
        """Interrupts and ends the threads. The session removes the files."""
        self._stopped = True
        ended = [lane.close() for lane in (self._writer, self._reader, self._remover)]
        if all(ended):
            self._news.close()
        else:
            log.warning("the disk of %s does not answer: its threads are left to themselves", self._directory)

    # --- in threads ---------------------------------------------------------------------------------------------------

    def _write(self, job: Job) -> None:
        try:
            view = self._arena.write_view(job.offset, job.size)
            self._news.say(Done(job, write_file(self.path(job.number), [view], lambda: self._stopped)))
        except SpillStoppedError:
            return
        except OSError as error:
            self._news.say(Done(job, error=error.strerror or str(error), disk_full=error.errno in FULL_ERRORS))
        except Exception as error:  # any error must be answered, since a client waits
            log.exception("spilling failed")
            self._news.say(Done(job, error=repr(error)))

    def _read(self, job: Job) -> None:
        try:
            if self._stopped:
                return
            read_file(self.path(job.file), job.checksum, self._arena.write_view(job.offset, job.size))
            self._news.say(Done(job))
        except SpillDamagedError as error:
            self._news.say(Done(job, error=str(error), damaged=True))
        except Exception as error:
            if not isinstance(error, OSError):
                log.exception("restoring failed")
            self._news.say(Done(job, error=str(error)))

    def _remove(self, job: Job) -> None:
        if not self._stopped:
            unlink_file(self.path(job.file))
