"""Keeps a folder for each job with its own copies of uploaded files, and serves what the job has written there.

Role: shell, under the reactor's lock; `session/job_folder_store.py` does the work in threads. A folder's *owner* is
the supervisor of a submitted job, so that the entrypoint and its tasks share it, or else the job itself. Its
*origin* is the node on which the job has used it. A node also has the folders that draining nodes have sent it, and
those that it has adopted from dead nodes of its machine.

Rules
- A folder stays whole while an environment uses it or one of its jobs runs. Then only the written files stay, until
  `job_files_keep_ms` after the GCS shows that the owner has ended.
- The GCS has a key in `JOB_FILES` for each owner and origin, unless the job has written nothing there. So a reader can
  tell which folders are missing, and a move needs no write. No task waits for that key.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Container
from typing import TYPE_CHECKING

import trio

from ftray.base import system
from ftray.base.dicts import put_bounded
from ftray.base.ids import JOB_ID_BYTES
from ftray.base.wire.paths import encode_path
from ftray.base.wire.placement import DRIVER_NODE_LABEL
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.text import shown
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import JOB_FILES
from ftray.gcs.state.tables import ActorRecord, ActorState, JobRecord, JobState, KvRecord, Record, Table, kv_key
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.session import job_copies
from ftray.raylet.session.job_folder_store import JobFolderStore, Label

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import DeleteJobFiles, ListJobFiles, ReadJobFile, TakeJobFiles
    from ftray.base.wire.query_answers import JobFileList

log = logging.getLogger("ftray.raylet")


EXPIRED_KEPT = 1_000
SWEEP_MS_MIN = 200
SWEEP_MS_MAX = 3_600_000


class JobFolder:
    def __init__(self, label: Label, path: str = "") -> None:
        self.label = label
        self.path = path
        """Empty while it is not on the disk."""
        self.is_open = False
        """Whether `path` is the one in which the job works."""
        self.job_ids: set[bytes] = set()
        self.users = 0
        self.copies: set[str] = set()
        self.turn = trio.StrictFIFOLock()
        """Held while a thread uses `path`."""
        self.handed_over: list[job_copies.Written] | None = None
        """The files that another node has taken."""

    @property
    def key(self) -> tuple[str, str]:
        return self.label.owner, self.label.origin

    @property
    def is_lost(self) -> bool:
        """Whether something else has deleted it. It must then count as missing, and not as empty."""
        return bool(self.path) and not os.path.isdir(self.path)


class JobFolders:
    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        info: NodeInfo,
        status: NodeStatus,
        gcs: GcsClient,
        clients: Clients,
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._info = info
        self._status = status
        self._gcs = gcs
        self._clients = clients
        self._store = JobFolderStore(info.job_files_root, info.node_id.hex())
        self.by_key: dict[tuple[str, str], JobFolder] = {}
        self._expired: dict[tuple[str, str], None] = {}
        self._empty: list[tuple[str, str]] = []
        """The folders without written files whose keys the GCS may still have."""
        self._adding = trio.StrictFIFOLock()
        """Held while folders of other nodes are added."""

    def start(self) -> None:
        """The node has joined its cluster."""
        if self._store.root:
            self._services.start(self._sweep_regularly)

    # --- while a job runs ---------------------------------------------------------------------------------------------

    def hold(self, owner: str, job_id: bytes) -> JobFolder:
        key = owner, self._info.node_id.hex()
        folder = self.by_key.get(key)
        if folder is None:
            folder = self.by_key[key] = JobFolder(self._new_label(*key))
            host = shown(system.hostname()).encode()
            self._gcs.command(KvPut(JOB_FILES, _gcs_key(folder), host), lambda result: None)
        folder.job_ids.add(job_id)
        folder.users += 1
        return folder

    def _new_label(self, owner: str, origin: str) -> Label:
        return Label(owner, origin, self._info.cluster_id.hex(), self._reactor.config.job_files_keep_ms)

    async def copy(self, folder: JobFolder, sources: list[str], done: Callable[[str], None]) -> None:
        """Copies those of these unpacked packages that the folder lacks. `done` gets "" or the error."""
        error = ""
        async with folder.turn:
            try:
                if not folder.is_open and folder.users:
                    await self._open(folder, os.path.basename(sources[-1]))
                for source in sources:
                    if (name := os.path.basename(source)) not in folder.copies and folder.users:
                        await self._in_thread(job_copies.make_copy, source, os.path.join(folder.path, name))
                        folder.copies.add(name)
            except OSError as problem:
                error = f"the job's copy of its files could not be made: {problem!s:.500}"
        with self._services.locked():
            done(error)

    async def _open(self, folder: JobFolder, content: str) -> None:
        """Gives the next run of the same files the same path, unless that is in use. The keys of checkpoints and the
        preloaded libraries depend on it."""
        path = self._store.working_path(content[:12])
        if os.path.lexists(path) or any(other.path == path for other in self.by_key.values()):
            path = self._store.working_path(folder.label.owner)
        before, folder.path = folder.path, path
        folder.label.expires_s = 0.0
        folder.handed_over = None
        try:
            await self._in_thread(self._store.open, path, folder.label)
        finally:
            folder.is_open = os.path.isdir(path)
            folder.path = path if folder.is_open else before

    def drop(self, folder: JobFolder) -> None:
        folder.users -= 1
        self._retire_if_unused(folder)

    def on_job_ended(self, job_id: bytes) -> None:
        for folder in self.by_key.values():
            if job_id in folder.job_ids:
                self._retire_if_unused(folder)

    def place_of(self, folder: JobFolder) -> str:
        """Where a user finds the files, also once this node is gone."""
        return self._store.kept_path(folder.label) if folder.is_open else folder.path

    def find_written(self, job_id: bytes, done: Callable[[str], None]) -> None:
        """Tells `done` where the files are that a job has written on this node, or "" if there are none."""
        folder = self.by_key.get((job_id.hex(), self._info.node_id.hex()))

        async def find(folder: JobFolder) -> None:
            place = ""
            with contextlib.suppress(OSError):
                async with folder.turn:
                    first = await self._in_thread(next, job_copies.written_files(folder.path), None)
                if first is not None:
                    place = os.path.join(self.place_of(folder), first[0] if len(folder.copies) == 1 else "")
            with self._services.locked():
                done(place)

        if folder is None or not folder.copies:
            done("")
        else:
            self._services.start(find, folder)

    # --- after the job ------------------------------------------------------------------------------------------------

    def _is_used(self, folder: JobFolder) -> bool:
        jobs = map(self._clients.jobs.get, folder.job_ids)
        return bool(folder.users) or any(job is not None and not job.ended for job in jobs)

    def _retire_if_unused(self, folder: JobFolder) -> None:
        if not self._is_used(folder):
            self._services.start(self._retire, folder)

    async def _retire(self, folder: JobFolder) -> None:
        async with folder.turn:
            if self._is_used(folder) or self.by_key.get(folder.key) is not folder:
                return
            folder.job_ids.clear()
            if folder.is_lost:
                del self.by_key[folder.key]
                return
            if folder.is_open:
                try:
                    await self._in_thread(self._store.put_away, folder.path, folder.label)
                except OSError as error:
                    log.warning("the job's folder %s cannot be moved: %s", folder.path, error)
                    return
                folder.path = self._store.kept_path(folder.label)
                folder.is_open = False
                folder.copies.clear()
            if folder.path and not await self._in_thread(self._store.reduce, folder.path):
                folder.path = ""
            if not folder.path and not self._is_used(folder):
                del self.by_key[folder.key]
                self._report_empty(folder)

    def _report_empty(self, folder: JobFolder) -> None:
        self._empty.append(folder.key)
        with self._services.locked():
            self._gcs.command(KvDelete(JOB_FILES, _gcs_key(folder)), lambda result: self._empty.remove(folder.key))

    async def report_empty_folders(self) -> None:
        """Before the node leaves: no reader must miss a folder of a running job that has written nothing."""
        for folder in [each for each in self.by_key.values() if each.is_open or not each.path]:
            with contextlib.suppress(OSError):
                if not folder.is_lost and not await self._in_thread(job_copies.has_written_files, folder.path):
                    self._report_empty(folder)

    async def _remove(self, folder: JobFolder) -> bool:
        """Removes a folder unless it is in use."""
        async with folder.turn:
            if folder.is_open or self._is_used(folder) or self.by_key.get(folder.key) is not folder:
                return False
            try:
                await self._in_thread(self._store.remove, folder.path)
            except OSError as error:
                log.warning("the job's folder %s cannot be removed: %s", folder.path, error)
                return False
            folder.path = ""
            if not self._is_used(folder):
                del self.by_key[folder.key]
        return True

    def close(self) -> None:
        """Call it when the workers have ended."""
        for folder in self.by_key.values():
            with contextlib.suppress(OSError):
                if folder.handed_over and folder.handed_over == sorted(job_copies.written_files(folder.path)):
                    self._store.remove(folder.path)
                    if folder.is_open:
                        os.unlink(self._store.kept_path(folder.label))
        if self._store.root:
            self._store.close(system.wall_time())

    # --- expiry, and the folders of dead nodes ------------------------------------------------------------------------

    async def _sweep_regularly(self) -> None:
        while True:
            await self._adopt()
            for folder in [each for each in self.by_key.values() if each.path and not each.is_open]:
                await self._expire(folder)
            await trio.sleep(min(max(self._reactor.config.job_files_keep_ms / 24, SWEEP_MS_MIN), SWEEP_MS_MAX) / 1000)
            if self._info.head:
                await self._forget_unknown_jobs()

    def _refusal(self) -> str:
        """Why this node takes no folders of others, or ''."""
        if DRIVER_NODE_LABEL in self._info.labels:
            return "it ends with its program"
        return "it is draining too" if self._status.draining else ""

    async def _adopt(self, origins: Container[str] = ()) -> None:
        if not os.path.isdir(self._store.root):
            return
        cluster_id = "" if self._refusal() else self._info.cluster_id.hex()
        async with self._adding:
            try:
                for path, label in await self._in_thread(self._store.sweep, cluster_id, system.wall_time(), origins):
                    if (label.owner, label.origin) in self.by_key:
                        continue  # Its node has handed it over. It is adopted once that copy has expired.
                    await self._in_thread(self._store.save, path, label)
                    folder = self.by_key[label.owner, label.origin] = JobFolder(label, path)
                    self._retire_if_unused(folder)
            except OSError as error:
                log.warning("the files of earlier jobs in %s cannot be managed: %s", self._store.root, error)

    async def _expire(self, folder: JobFolder) -> None:
        label = folder.label
        owner = bytes.fromhex(label.owner)
        table = Table.JOBS if len(owner) == JOB_ID_BYTES else Table.ACTORS
        records = await self._read(table, owner)
        if records is None or self._is_used(folder):
            return
        before_s = label.expires_s
        if not label.is_expired(_is_over(records.get(owner)), system.wall_time()):
            async with folder.turn:
                if label.expires_s != before_s and folder.path:
                    with contextlib.suppress(OSError):
                        await self._in_thread(self._store.save, folder.path, label)
            return
        put_bounded(self._expired, folder.key, None, EXPIRED_KEPT)
        await self._remove(folder)

    async def _forget_unknown_jobs(self) -> None:
        """Deletes the keys of drivers that the GCS no longer lists. Those of a submitted job are deleted with it."""
        records = await self._read(Table.KV, kv_key(JOB_FILES, b""))
        owners = {each.key.partition(b"/")[0] for each in (records or {}).values() if isinstance(each, KvRecord)}
        drivers = sorted(owner for owner in owners if len(owner) == 2 * JOB_ID_BYTES)
        if not drivers or (jobs := await self._read(Table.JOBS, b"")) is None:
            return
        known = {job_id.hex().encode() for job_id in jobs}
        with self._services.locked():
            for owner in drivers:
                if owner not in known:
                    self._gcs.command(KvDelete(JOB_FILES, owner + b"/", prefix=True), lambda result: None)

    async def _read(self, table: Table, prefix: bytes) -> dict[bytes, Record] | None:
        """Returns None if the GCS cannot answer."""
        replies: list[dict[bytes, Record] | None] = []
        with self._services.locked():
            self._gcs.read_all(table, replies.append, lambda code, text: replies.append(None), prefix=prefix)
        await self._services.wait_until(lambda: replies)
        return replies[0]

    async def _in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        return await self._services.in_thread_when_possible(function, *arguments)

    # --- queries ------------------------------------------------------------------------------------------------------

    def on_list(self, query: Query[ListJobFiles]) -> None:
        asked = query.arguments
        prefixes = tuple(f"{path}/" for path in asked.paths) or ("",)

        def files_in(path: str) -> list[tuple[str, str, int]]:
            wanted = (each for each in job_copies.written_files(path) if f"{each[1]}/".startswith(prefixes))
            return [(copy, encode_path(name), size_bytes) for copy, name, (size_bytes, _, _) in wanted]

        async def listing() -> JobFileList:
            await self._adopt(asked.origins)
            found: list[tuple[str, str, list[tuple[str, str, int]]]] = []
            for folder in [each for each in self.by_key.values() if each.label.owner in asked.owners]:
                async with folder.turn:
                    if folder.is_lost:
                        continue
                    try:
                        found.append((*folder.key, await self._in_thread(files_in, folder.path)))
                    except OSError as error:
                        raise ValueError(str(error)) from None
            found += [(*key, []) for key in self._empty if key[0] in asked.owners]
            return {"folders": found, "expired": [key for key in self._expired if key[0] in asked.owners]}

        self._services.start(query.reply_from_task, self._services, listing())

    def on_read(self, query: Query[ReadJobFile]) -> None:
        asked = query.arguments
        folder = self.by_key.get((asked.owner, asked.origin))
        if folder is None or not folder.path:
            raise ValueError("this node has no such folder of the job")

        def read() -> tuple[bytes, int, int]:
            return job_copies.read_piece(os.path.join(folder.path, asked.copy), asked.path, asked.offset)

        query.reply_from_thread(self._services, folder.turn, read)

    def on_delete(self, query: Query[DeleteJobFiles]) -> None:
        """A folder that is still in use, as by a detached actor, is left to expire."""
        for folder in self.by_key.values():
            if folder.label.owner in query.arguments.owners:
                self._services.start(self._remove, folder)
        query.reply(None)

    def on_take(self, query: Query[TakeJobFiles]) -> None:
        self._services.start(query.reply_from_task, self._services, self._take(query.arguments))

    async def _take(self, asked: TakeJobFiles) -> None:
        if refusal := self._refusal():
            raise ValueError(refusal)
        try:
            if asked.size_bytes is not None:
                await self._in_thread(self._store.begin_receiving, asked.transfer, asked.size_bytes)
            await self._in_thread(self._store.receive, asked.transfer, asked.pieces)
            if asked.is_last:
                label = self._new_label(asked.owner, asked.origin)
                label.expires_s = asked.expires_s
                async with self._adding:
                    path = await self._in_thread(self._store.finish_receiving, asked.transfer, label)
                    older = self.by_key.get((label.owner, label.origin))
                    self.by_key[label.owner, label.origin] = JobFolder(label, path)
                if older is not None:
                    async with older.turn:
                        await self._in_thread(self._store.remove, older.path)
        except OSError as error:
            raise ValueError(f"it cannot store them: {error}") from None
        if refusal := self._refusal():  # Its own drain may have finished meanwhile.
            raise ValueError(refusal)


def _gcs_key(folder: JobFolder) -> bytes:
    return "/".join(folder.key).encode()


def _is_over(record: Record | None) -> bool:
    if isinstance(record, ActorRecord):
        return record.state is ActorState.DEAD
    return not isinstance(record, JobRecord) or record.state is JobState.FINISHED
