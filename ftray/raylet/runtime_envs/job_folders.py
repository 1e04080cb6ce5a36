"""Keeps a folder for each job with its own copies of uploaded files, and serves what the job has written there.

Role: shell, under the reactor's lock; `copies.py` does the work in threads. A folder's *owner* is the supervisor of a
submitted job, so that the entrypoint and its tasks share it, or else the job itself.

Rules: a folder stays while an environment uses it or one of its jobs runs. After that it is removed at once if nothing
was written, and otherwise after `job_files_keep_ms`, or sooner, oldest first, beyond `job_files_bytes_max`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.runtime_envs import copies
from ftray.session.folders import remove_tree
from ftray.wire.reactor import Reactor, Timer

if TYPE_CHECKING:
    from ftray.wire.node_queries import DeleteJobFiles, ListJobFiles, ReadJobFile
    from ftray.wire.query_answers import JobFileList

FILES_MAX = 10_000
"""The most files that one listing has."""
REMOVALS_KEPT = 1_000


class JobFolder:
    def __init__(self, owner: str, path: str) -> None:
        self.owner = owner
        self.path = path
        self.job_ids: set[bytes] = set()
        self.users = 0
        self.copies: set[str] = set()
        self.working_dirs: set[str] = set()
        """The copies in which tasks start."""
        self.turn = trio.StrictFIFOLock()
        """Held while a thread uses `path`."""
        self.expiry: Timer | None = None
        """Set while nothing needs the folder."""
        self.kept_bytes = 0


class JobFolders:
    def __init__(self, reactor: Reactor, services: Services, root: str, is_running: Callable[[bytes], bool]) -> None:
        self._reactor = reactor
        self._services = services
        self.root = root
        self._is_running = is_running
        self._folders: dict[str, JobFolder] = {}
        """By owner, in the order of their last use."""
        self._removed: dict[str, str] = {}
        """Why the written files of these owners are gone."""

    def hold(self, owner: str, job_id: bytes, content: str) -> JobFolder:
        """`content` is the hash of a package that the job copies."""
        folder = self._folders.get(owner)
        if folder is None:
            folder = self._folders[owner] = JobFolder(owner, self._free_path(owner, content))
        folder.job_ids.add(job_id)
        folder.users += 1
        folder.kept_bytes = 0
        if folder.expiry is not None:
            folder.expiry.cancel()
            folder.expiry = None
        return folder

    def _free_path(self, owner: str, content: str) -> str:
        """Gives the next run of the same files the same path, unless that is in use. The keys of checkpoints and the
        preloaded libraries depend on it. A finished job's folder is moved out of the way."""
        path = os.path.join(self.root, f"run-{content[:12]}")
        for other in self._folders.values():
            if other.path == path:
                if other.expiry is not None and not other.turn.locked():
                    with contextlib.suppress(OSError):
                        os.rename(path, os.path.join(self.root, other.owner))
                        other.path = os.path.join(self.root, other.owner)
                        return path
                return os.path.join(self.root, owner)
        return os.path.join(self.root, owner) if os.path.lexists(path) else path

    def drop(self, folder: JobFolder) -> None:
        folder.users -= 1
        self._retire_if_unused(folder)

    def on_job_ended(self, job_id: bytes) -> None:
        for folder in [each for each in self._folders.values() if job_id in each.job_ids]:
            self._retire_if_unused(folder)

    async def copy(self, folder: JobFolder, sources: list[str], done: Callable[[str], None]) -> None:
        """Copies those of these unpacked packages that the folder lacks. `done` gets "" or the error."""
        error = ""
        async with folder.turn:
            try:
                for source in sources:
                    if (name := os.path.basename(source)) not in folder.copies and folder.users:
                        target = os.path.join(folder.path, name)
                        await self._services.in_thread_when_possible(copies.make_copy, source, target)
                        folder.copies.add(name)
            except OSError as problem:
                error = f"the job's copy of its files could not be made: {problem!s:.500}"
        with self._services.locked():
            done(error)

    # --- after the job ------------------------------------------------------------------------------------------------

    def _retire_if_unused(self, folder: JobFolder) -> None:
        if folder.users or folder.expiry is not None or any(map(self._is_running, folder.job_ids)):
            return
        self._folders[folder.owner] = self._folders.pop(folder.owner)
        keep_ms = self._reactor.config.job_files_keep_ms
        why = f"they were older than {keep_ms / 1000:g} s (the setting job_files_keep_ms)"
        folder.expiry = self._reactor.call_later(keep_ms, partial(self._remove, folder, why))
        self._services.start(self._measure, folder, folder.expiry)

    async def _measure(self, folder: JobFolder, expiry: Timer) -> None:
        async with folder.turn:
            paths = [os.path.join(folder.path, name) for name in sorted(folder.copies) if folder.expiry is expiry]
            size_bytes = await self._services.in_thread_when_possible(copies.size_to_keep, paths)
        with self._services.locked():
            if folder.expiry is not expiry:  # It is in use again, or was removed.
                return
            if size_bytes is None:
                self._remove(folder, "")
                return
            folder.kept_bytes = size_bytes
            limit = self._reactor.config.job_files_bytes_max
            kept = [folder] if size_bytes > limit else [each for each in self._folders.values() if each.kept_bytes]
            why = f"finished jobs had more than {limit:,} bytes there (the setting job_files_bytes_max)"
            while sum(each.kept_bytes for each in kept) > limit:
                self._remove(kept.pop(0), why)

    def _remove(self, folder: JobFolder, why: str) -> None:
        assert folder.expiry is not None
        folder.expiry.cancel()
        folder.expiry = None
        del self._folders[folder.owner]
        if why:
            self._removed[folder.owner] = why
            if len(self._removed) > REMOVALS_KEPT:
                del self._removed[next(iter(self._removed))]
        old = f"{folder.path}.old-{os.urandom(4).hex()}"  # A detached actor may need the path during the removal.
        with contextlib.suppress(OSError):
            os.rename(folder.path, old)
            self._services.start(self._services.in_thread_when_possible, remove_tree, old)

    # --- queries ------------------------------------------------------------------------------------------------------

    def on_list(self, query: Query[ListJobFiles]) -> None:
        asked = query.arguments
        folder = self._folders.get(asked.owner)
        if folder is None:
            query.reply({"files": [], "removed": self._removed.get(asked.owner, "")})
            return
        names = sorted(folder.working_dirs & folder.copies)
        prefixes = tuple(f"{path}/" for path in asked.paths) or ("",)

        def listing() -> JobFileList:
            written = (
                (name, *file) for name in names for file in copies.written_files(os.path.join(folder.path, name))
            )
            files = list(itertools.islice((x for x in written if f"{x[1]}/".startswith(prefixes)), FILES_MAX + 1))
            if len(files) > FILES_MAX:
                raise ValueError(f"it has more than {FILES_MAX:,} files: name some of their folders at a time")
            return {"files": files, "removed": ""}

        query.reply_from_thread(self._services, folder.turn, listing)

    def on_read(self, query: Query[ReadJobFile]) -> None:
        asked = query.arguments
        folder = self._folders.get(asked.owner)
        if folder is None or asked.copy not in folder.working_dirs:
            raise ValueError("this node has no such folder of the job")

        def read() -> tuple[bytes, int, int]:
            return copies.read_piece(os.path.join(folder.path, asked.copy), asked.path, asked.offset)

        query.reply_from_thread(self._services, folder.turn, read)

    def on_delete(self, query: Query[DeleteJobFiles]) -> None:
        """A folder that is still in use, as by a detached actor, is left to expire."""
        folder = self._folders.get(query.arguments.owner)
        if folder is not None and folder.expiry is not None:
            self._remove(folder, "")
        query.reply(None)
