"""Stores a cluster's token and certificates in a folder, in the same way on the hosts and on the user's machine.

Role: shell. Functions raise OSError.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from ftray.base.atomic_files import replace_file
from ftray.base.wire.tls_setting import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from ftray.operations.ssh.messages import Credentials

TLS_FILES = (CA_FILE, KEY_FILE, CERTIFICATE_FILE)


def write_private(path: Path, text: str) -> bool:
    """Replaces a file that differs, and returns whether it did. So a healthy cluster needs no room on any disk."""
    data = os.fsencode(text)
    with contextlib.suppress(FileNotFoundError):
        if path.read_bytes() == data:
            return False
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    replace_file(str(path), data, durable=True, mode=0o600)
    return True


def read_credentials(folder: Path) -> Credentials | None:
    """Returns None if a file is missing or damaged."""
    try:
        token = bytes.fromhex((folder / "token").read_text("ascii")).hex()
        files = {name: (folder / "tls" / name).read_text("utf-8") for name in TLS_FILES}
        identity = (folder / "identity").read_text("ascii")
    except FileNotFoundError, ValueError:
        return None
    is_whole = identity and token and all("-----END " in text for text in files.values())
    return Credentials(identity, token, files) if is_whole else None


def write_credentials(folder: Path, credentials: Credentials) -> None:
    for name in TLS_FILES:
        write_private(folder / "tls" / name, credentials.tls_files[name])
    write_private(folder / "token", credentials.token)
    write_private(folder / "identity", credentials.identity)
