"""Queries for this node's log files.

Role: shell. The disk is read in a thread, a few queries at a time, so that readers of logs never delay the node.
"""

from __future__ import annotations

import base64
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING

import trio

from ftray.base.wire.node_queries import ListLogs, ReadLog
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.session.log_folder import CHUNK_BYTES, list_files, read_chunk

if TYPE_CHECKING:
    from ftray.base.masking import Mask
    from ftray.base.wire.query_answers import LogChunk, LogFiles

READERS_MAX = 2


class LogQueries:
    def __init__(self, services: Services, directory: str) -> None:
        self._services = services
        self._directory = directory
        self._readers = trio.Semaphore(READERS_MAX)

    def on_list(self, query: Query[ListLogs]) -> None:
        query.reply_from_thread(self._services, self._readers, partial(self._list, query.arguments.glob))

    def on_read(self, query: Query[ReadLog]) -> None:
        query.reply_from_thread(self._services, self._readers, partial(self._read, query.arguments, query.mask))

    def _list(self, glob: str) -> LogFiles:
        files = [row for row in list_files(self._directory) if fnmatchcase(row["file"], glob)]
        return {"directory": self._directory, "files": files}

    def _read(self, asked: ReadLog, mask: Mask | None) -> LogChunk | None:
        size_bytes_max = CHUNK_BYTES if asked.size_bytes_max is None else asked.size_bytes_max
        try:
            chunk = read_chunk(
                self._directory, asked.file, asked.lines, asked.offset, asked.cursor, size_bytes_max, mask
            )
        except FileNotFoundError:
            return None
        return {
            "data": base64.b64encode(chunk.data).decode(),
            "offset": chunk.offset,
            "cursor": chunk.cursor,
            "more": chunk.more,
            "skipped": chunk.skipped,
            "copied_s": chunk.copied_s,
        }
