"""Opens the storage that a checkpoint directory's location names: a folder or a URL.

Role: shell.
"""

from __future__ import annotations

import os
import re

from ftray.base import system
from ftray.features.checkpoints.storage import Folder, Storage

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+._-]*(://|::)")


def is_url(location: str) -> bool:
    return _URL.match(location) is not None


def open_storage(location: str) -> Storage:
    """Raises CheckpointError for a URL that cannot be used."""
    if location.startswith("file:///"):
        location = location.removeprefix("file://")
    if is_url(location):
        from ftray.features.checkpoints.url_storage import Url

        return Url(location)
    location = os.path.expanduser(location)
    return Folder(location if os.path.isabs(location) else os.path.join(system.getcwd(), location))
