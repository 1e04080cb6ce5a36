"""Sends the files that jobs have written on a draining node to a node that stays.

Role: shell, a task of the node. It tries the heads first, since they stay longest, and keeps trying while the drain
lasts. A folder in which a job works is sent once no task or actor runs here, and again if it has changed meanwhile.

Rule: the node deletes its own files only when it exits, and only if they are still those that were taken.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Sequence, Set

import trio

from ftray.base import system
from ftray.base.wire.paths import encode_path
from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.text import shown
from ftray.gcs.client import GcsClient
from ftray.raylet.admin.node_calls import ask_node
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.drain.draining import DrainProgress
from ftray.raylet.runtime_envs.job_folders import JobFolder, JobFolders
from ftray.raylet.scheduling import draining as d
from ftray.raylet.session import job_copies

log = logging.getLogger("ftray.raylet")

TIMEOUT_S = 60.0
RETRY_S_MIN = 0.5
RETRY_S_MAX = 60.0
BATCH_FILES_MAX = 1_000

Piece = tuple[str, str, int, bytes]


class FileHandover:
    """A `Drainable`. It must follow the part that reports tasks and actors."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        info: NodeInfo,
        gcs: GcsClient,
        peers: PeerNodes,
        stays: Callable[[bytes], bool],
        folders: JobFolders,
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._info = info
        self._gcs = gcs
        self._peers = peers
        self._stays = stays
        self._folders = folders
        self._is_sending = False
        self._has_work = False
        self._sent_bytes: dict[JobFolder, int] = {}
        """The most that one attempt has sent, so that failing ones do not count as progress."""
        self._failures: dict[JobFolder, str] = {}

    def _unsent(self) -> list[JobFolder]:
        return [each for each in self._folders.by_key.values() if each.handed_over is None]

    def _is_ready(self, folder: JobFolder) -> bool:
        return not (self._has_work and folder.is_open)

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        return here._replace(
            job_folders=len(self._unsent()),
            job_bytes_sent=sum(self._sent_bytes.values()),
            disk_ends=LAUNCH_LABEL in self._info.labels,
        )

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        self._has_work = bool(here.tasks or here.actors)
        for folder in self._folders.by_key.values():
            if not self._is_ready(folder):
                folder.handed_over = None
        unsent = self._unsent()
        if any(isinstance(each, d.Finish) for each in effects):
            progress.not_moved += [self._describe(each) for each in unsent if each.path]
        elif not self._is_sending and any(map(self._is_ready, unsent)):
            self._is_sending = True
            self._services.start(self._send_all)
        progress.staying += [self._describe(each) for each in unsent if each in self._failures]

    def _describe(self, folder: JobFolder) -> str:
        why = self._failures.get(folder, "the time did not suffice")
        place = shown(f"{self._folders.place_of(folder)} on {system.hostname()}")
        return f"the files that a job has written, which remain in {place}: {why}"

    async def _send_all(self) -> None:
        pause_s = RETRY_S_MIN
        while ready := list(filter(self._is_ready, self._unsent())):
            for folder in ready:
                async with folder.turn:
                    try:
                        await self._hand_over(folder)
                        self._failures.pop(folder, None)
                    except (OSError, ValueError) as error:
                        self._failures[folder] = shown(str(error))
                        log.warning("the job's files in %s were not handed over: %s", folder.path, error)
            if any(folder.handed_over is None for folder in ready):
                await trio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_S_MAX)
        self._is_sending = False

    async def _hand_over(self, folder: JobFolder) -> None:
        """Raises OSError and ValueError."""

        async def written() -> list[job_copies.Written]:
            return await self._services.in_thread_when_possible(sorted, job_copies.written_files(folder.path))

        if files := await written():
            await self._send_to_any(folder, files)
            if await written() != files:
                return
        folder.handed_over = files

    async def _send_to_any(self, folder: JobFolder, files: list[job_copies.Written]) -> None:
        heads = self._gcs.heads or self._gcs.endpoints
        nodes = [peer for node_id, peer in self._peers.alive.items() if self._stays(node_id)]
        refusals = []
        for peer in sorted(nodes, key=lambda x: (not self._peers.reachable(x.node_id), x.address not in heads)):
            try:
                await self._send(peer.address, folder, files)
                return
            except ConnectionError as error:
                refusals.append(f"node {peer.node_id.hex()[:12]} did not take them: {error}")
        raise ConnectionError(refusals[0] if refusals else "no other node stays")

    async def _send(self, address: str, folder: JobFolder, files: list[job_copies.Written]) -> None:
        from ftray.base.wire.node_queries import TakeJobFiles  # A session of one node does not need it.

        label = folder.label
        transfer = system.urandom(8).hex()

        async def ask(pieces: list[Piece], size_bytes: int | None = None, is_last: bool = False) -> None:
            query = TakeJobFiles(transfer, label.owner, label.origin, label.expires_s, pieces, size_bytes, is_last)
            await ask_node(self._reactor, self._services, address, query, TIMEOUT_S)

        await ask([], size_bytes=sum(stamp[0] for _, _, stamp in files))
        batches = _batches(folder.path, files)
        sent_bytes = 0
        while pieces := await self._services.in_thread_when_possible(next, batches, None):
            await ask(pieces)
            sent_bytes += sum(len(path) + len(data) for _, path, _, data in pieces)
            self._sent_bytes[folder] = max(sent_bytes, self._sent_bytes.get(folder, 0))
        await ask([], is_last=True)


def _batches(folder: str, files: list[job_copies.Written]) -> Iterator[list[Piece]]:
    """Reads the files up to their listed sizes, so that a growing one ends too. Raises OSError and ValueError."""
    batch: list[Piece] = []
    batch_bytes = 0
    for copy, path, (size_bytes, _, _) in files:
        for offset in range(0, size_bytes or 1, job_copies.PIECE_BYTES):
            data = job_copies.read_piece(os.path.join(folder, copy), path, offset)[0]
            batch.append((copy, encode_path(path), offset, data))
            batch_bytes += len(data)
            if batch_bytes >= job_copies.PIECE_BYTES or len(batch) >= BATCH_FILES_MAX:
                yield batch
                batch = []
                batch_bytes = 0
    if batch:
        yield batch
