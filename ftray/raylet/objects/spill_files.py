"""Spill files, and the tasks that write, read and remove them in threads.

Role: shell. The store service submits jobs and never touches the disk. `store/spilling.py` decides which jobs to run.

Rules: there are three queues, each worked off in order. So a slow write delays no restore, and neither delays removals,
which free disk space. Files are numbered and written once. They are in the session's `spill/` folder, which is removed
however the node ends. While no thread can be started, writes and reads fail like disk errors, and removals wait.

Rejected: a thread per job (no ordering); several writers (one saturates a disk).
"""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Callable

import msgspec
import trio

from ftray.base.wire.threads import NoThreadError
from ftray.raylet.base.services import Services
from ftray.store.arena import Arena
from ftray.store.records import Job
from ftray.store.spill_io import FULL_ERRORS, SpillDamagedError, SpillStoppedError, read_file, unlink_file, write_file

BATCH_BYTES = 4 << 20
"""Small jobs go to the thread together, up to this size."""


class Done(msgspec.Struct, frozen=True):
    job: Job
    checksum: int = 0
    error: str = ""
    disk_full: bool = False
    """A write found the disk full."""
    damaged: bool = False
    """A read found the file damaged."""


class SpillFiles:
    """Runs spill, restore and removal jobs. All methods and `on_done` are called under the reactor's lock."""

    def __init__(self, services: Services, directory: str, arena: Arena, on_done: Callable[[list[Done]], None]) -> None:
        self._services = services
        self._prefix = os.path.join(directory, "")
        self._arena = arena
        self._on_done = on_done
        self._writes: deque[Job] = deque()
        self._reads: deque[Job] = deque()
        self._removals: deque[tuple[int, ...]] = deque()
        """Each queue includes the work in progress, and has a task while it is not empty."""

    def path(self, number: int) -> str:
        return f"{self._prefix}{number}"

    def submit(self, job: Job) -> None:
        """Queues a write (`job.file` is 0) or a read. A `Done` follows."""
        jobs, work = (self._reads, self._read) if job.file else (self._writes, self._write)
        jobs.append(job)
        if len(jobs) == 1:
            self._services.start(self._run_batch, jobs, work)

    def unlink(self, numbers: tuple[int, ...]) -> None:
        """Removes files, without a result."""
        self._removals.append(numbers)
        if len(self._removals) == 1:
            self._services.start(self._run_removals)

    async def _run_batch(self, jobs: deque[Job], work: Callable[[Job], Done]) -> None:
        batch: list[Job] = []
        size = 0
        for job in jobs:
            size += job.size
            if batch and size > BATCH_BYTES:
                break
            batch.append(job)
        try:
            results = await self._services.in_thread(lambda: [work(job) for job in batch])
        except NoThreadError as error:
            results = [Done(job, error=str(error)) for job in batch]
        await trio.lowlevel.checkpoint_if_cancelled()
        for _ in batch:
            jobs.popleft()
        if jobs:
            self._services.start(self._run_batch, jobs, work)
        with self._services.locked():
            self._on_done(results)

    async def _run_removals(self) -> None:
        while batch := list(self._removals):
            await self._services.in_thread_when_possible(self._remove, batch)
            for _ in batch:
                self._removals.popleft()

    # --- in threads ---------------------------------------------------------------------------------------------------

    def _write(self, job: Job) -> Done:
        try:
            view = self._arena.write_view(job.offset, job.size)
            return Done(job, write_file(self.path(job.number), [view], lambda: self._services.stopping))
        except SpillStoppedError:
            return Done(job, error="the node is stopping")
        except OSError as error:
            return Done(job, error=error.strerror or str(error), disk_full=error.errno in FULL_ERRORS)
        except MemoryError:
            return Done(job, error="out of memory")

    def _read(self, job: Job) -> Done:
        try:
            read_file(self.path(job.file), job.checksum, self._arena.write_view(job.offset, job.size))
        except SpillDamagedError as error:
            return Done(job, error=str(error), damaged=True)
        except (OSError, MemoryError) as error:
            return Done(job, error=str(error) or "out of memory")
        return Done(job)

    def _remove(self, batch: list[tuple[int, ...]]) -> None:
        for number in itertools.chain.from_iterable(batch):
            if not self._services.stopping:
                unlink_file(self.path(number))
