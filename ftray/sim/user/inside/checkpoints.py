"""Gives a run the checkpoints that the program's directory has, on the simulated disk of the driver's machine.

Role: shell (files). The real directory is only read. A run cannot use the network, so the search downloads a URL's
files once, after a run has asked for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from ftray.base.requirements import hide_credentials
from ftray.exceptions import CheckpointError
from ftray.raylet.session import checkpoint_copies
from ftray.sim.kernel.descriptors import Inode
from ftray.sim.kernel.processes import Machine
from ftray.sim.user.inside.folder import Folder


class CheckpointDirectories:
    """Gives a run its own copies of the program's checkpoint directories. `on_used` gets each directory that has
    files."""

    def __init__(
        self, machine: Machine, folder: Folder, downloads: Mapping[str, str], on_used: Callable[[str], None]
    ) -> None:
        self.urls: list[str] = []
        self.stand_ins: set[str] = set()
        """The empty folders that were made in place of the directories."""
        self._machine = machine
        self._folder = folder
        self._downloads = downloads
        self._on_used = on_used
        self._simulated: dict[str, str] = {}

    def simulated(self, location: str) -> str:
        """The directory that the run uses instead. Raises CheckpointError."""
        path = checkpoint_copies.local_path(location)
        key = location if path is None else os.path.abspath(path)
        if key not in self._simulated:
            if path is None:
                self.urls.append(location)
            source = self._downloads.get(location) if path is None else self._source(key)
            own = f"/checkpoints/{len(self._simulated)}"
            for name, file in checkpoint_copies.files_of(source) if source else ():
                try:
                    self._machine.files[f"{own}/{name}"] = Inode(file.read_bytes())
                except OSError as error:
                    raise CheckpointError(f"the checkpoint directory {location} cannot be read: {error}") from None
                self._on_used(hide_credentials(location))
            self._simulated[key] = own
        return self._simulated[key]

    def _source(self, path: str) -> str:
        """The working directory lacks hidden folders, and has no neighbours."""
        name = os.path.relpath(path, self._folder.path)
        inside = self._folder.relative(path) is not None
        if inside and not os.path.lexists(path):
            self.stand_ins.update(map(str, (path, *Path(path).parents)))
            os.makedirs(path)  # as `init` does
        beside = path.startswith(os.path.dirname(self._folder.path) + os.sep) and not inside
        hidden = inside and any(part.startswith(".") for part in name.split(os.sep))
        return os.path.normpath(os.path.join(self._folder.source, name)) if hidden or beside else path
