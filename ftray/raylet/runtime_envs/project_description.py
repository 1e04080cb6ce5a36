"""What a driver tells the nodes about its project.

Role: pure. A `Project` travels as JSON in the variable `PROJECT_VARIABLE` of the job's runtime environment. So every
task inherits it, whatever fields the task sets.

Rejected: filling in `working_dir` and `uv` (tasks on a shared disk would write into a copy instead of the user's
folder, a task's own `pip` would replace the project, and the keys of checkpoints would change).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from ftray.runtime_env import PACKAGE_URI, PROJECT_VARIABLE

Uri = Annotated[str, msgspec.Meta(pattern=rf"\A{PACKAGE_URI.pattern}\Z")]
TURN_OFF = "To use the nodes' own packages instead, set FTRAY_SEND_PROJECT=0 for this program"


class Witness(msgspec.Struct, frozen=True, array_like=True):
    """Two modification times, by which a node recognises that it has a folder of the driver under the same path.

    The anchor is a file that rarely changes, and its time tells the folder from another checkout. The time of the
    newest file tells it from an exact copy, such as a machine image, that lacks the latest edit.
    """

    anchor: str
    anchor_ns: int
    newest: str
    newest_ns: int


class Folder(msgspec.Struct, frozen=True, omit_defaults=True):
    """An uploaded folder of sources."""

    path: str
    uri: Uri
    imports: tuple[str, ...]
    """The folders inside it that are on the import path."""
    cwd: str | None = None
    """The folder inside it in which tasks start."""
    witness: Witness | None = None
    """None if every node uses a copy."""


class Project(msgspec.Struct, frozen=True, omit_defaults=True):
    folders: tuple[Folder, ...] = ()
    metadata: Uri | None = None
    """A package with the `.dist-info` folders of the editable installations."""
    sites: dict[str, Witness] = {}
    """The folders of the packages that uv has installed for the driver, in the order of its import path."""
    packages: Uri | None = None
    """A package with the `Pins` and local wheels from which a node installs the content of `sites`."""
    problem: str = ""
    """Why `packages` could not be made. That is an error only on a node that needs them."""
    python: str = ""
    """The driver's interpreter. As a `py_executable`, it stands for the one that has `packages` on each node."""

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()


def project_of(environment: Mapping[str, Any]) -> Project | None:
    """The project of a packed runtime environment. Raises ValueError."""
    text = environment.get("env_vars", {}).get(PROJECT_VARIABLE)
    return msgspec.json.decode(text, type=Project) if text else None
