"""A process's tokens, and the file through which a node passes rotated ones to the processes on its machine.

Role: shell. The file exists only after a cluster's first rotation. A process looks at it for each handshake.

Rejected: a message to each process. A rotation would wait for every task that holds the GIL, every suspended driver and
every worker that is just starting.
"""

from __future__ import annotations

import contextlib
import os

import msgspec

from ftray.base import system
from ftray.base.atomic_files import replace_file
from ftray.base.wire.tokens import Tokens, is_viewer_token

FILE = "tokens.1"
"""The file's name in a session folder and in a head's directory. It ends with the version of its format."""


def load(folder: str) -> Tokens | None:
    """None if the folder has no such file. Raises OSError, and ValueError if the file is damaged."""
    path = f"{folder}/{FILE}"
    if not system.exists(path):
        return None
    fd = system.open_fd(path, os.O_RDONLY)
    try:
        return msgspec.json.decode(system.pread(fd, system.file_size(fd), 0), type=Tokens)
    finally:
        system.close(fd)


def save(folder: str, tokens: Tokens, durable: bool = False) -> None:
    """Raises OSError."""
    replace_file(f"{folder}/{FILE}", msgspec.json.encode(tokens), durable=durable, mode=0o600)


class Keyring:
    """Starts with one token, and follows the rotations of the node in `session_dir`, if that is set. A keyring that
    starts with a viewer token has only viewer tokens. Any thread may read it."""

    __slots__ = ("_tokens", "is_viewer", "session_dir")

    def __init__(self, token: bytes, session_dir: str = "") -> None:
        self._tokens = Tokens(token)
        self.is_viewer = is_viewer_token(token)
        self.session_dir = session_dir

    def read(self) -> Tokens:
        if self.session_dir:
            with contextlib.suppress(OSError, ValueError):  # The last known tokens stay.
                if (found := load(self.session_dir)) is not None:
                    self.adopt(found)
        return self._tokens

    def adopt(self, tokens: Tokens) -> None:
        """Ignores the tokens of an earlier step."""
        if tokens.step >= self._tokens.step:
            self._tokens = tokens.of_viewers() if self.is_viewer else tokens
