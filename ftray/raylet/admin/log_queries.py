"""Queries for this node's log files.

Role: shell. The disk is read in a thread, a few queries at a time, so that readers of logs never delay the node.
"""

from __future__ import annotations

import base64
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import trio

from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.session.log_folder import CHUNK_BYTES, list_files, read_chunk

READERS_MAX = 2
GLOB_CHARS_MAX = 255


def glob_of(query: Query) -> str:
    """Raises ValueError."""
    glob = query.argument("glob", str, "*")
    if len(glob) > GLOB_CHARS_MAX:
        raise ValueError(f"a pattern for log names must be text of at most {GLOB_CHARS_MAX} characters")
    return glob


class LogQueries:
    def __init__(self, services: Services, directory: str) -> None:
        self._services = services
        self._directory = directory
        self._readers = trio.Semaphore(READERS_MAX)

    def on_list(self, query: Query) -> None:
        self._services.start(query.reply_from_thread, self._services, self._readers, partial(self._list, query))

    def on_read(self, query: Query) -> None:
        self._services.start(query.reply_from_thread, self._services, self._readers, partial(self._read, query))

    def _list(self, query: Query) -> dict[str, Any]:
        glob = glob_of(query)
        files = [row for row in list_files(self._directory) if fnmatchcase(row["file"], glob)]
        return {"directory": self._directory, "files": files}

    def _read(self, query: Query) -> dict[str, Any] | None:
        """None if there is no such file."""
        arguments = query.arguments
        try:
            chunk = read_chunk(
                self._directory,
                arguments.get("file", ""),
                arguments.get("lines"),
                arguments.get("offset", 0),
                arguments.get("cursor"),
                arguments.get("size_bytes_max", CHUNK_BYTES),
            )
        except FileNotFoundError:
            return None
        return {**chunk._asdict(), "data": base64.b64encode(chunk.data).decode()}
