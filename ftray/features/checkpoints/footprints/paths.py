"""Says which paths belong to the machine, and names the others so that a job in another folder finds its own.

Role: shell; it reads the working directory and the import path. Paths are bytes, since they need not be valid text.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable

from ftray.base.origins import FTRAY_FOLDER, STANDARD_FOLDER, is_installed_path
from ftray.base.token_variables import TOKEN_FILE_VARIABLE
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.footprints.listener import is_ignored
from ftray.features.checkpoints.footprints.records import OUTPUTS, File

_OF_THE_KERNEL = "/proc/ /sys/ /dev/fd/ /dev/std /dev/null /dev/tty /dev/pts/ /dev/nvidia /dev/shm/sem. /dev/shm/__KMP"
_OF_THE_SYSTEM = """
    /bin/ /sbin/ /lib/ /lib64/ /usr/bin/ /usr/sbin/ /usr/lib/ /usr/lib64/ /usr/libexec/ /usr/local/lib/ /usr/local/cuda
    /usr/share/locale /usr/share/fonts/ /usr/share/fontconfig/ /usr/share/ca-certificates/ /etc/alternatives/
    /etc/ssl/ /etc/pki/ /etc/fonts/ /etc/host /etc/resolv.conf /etc/nsswitch.conf /etc/gai.conf /etc/passwd /etc/group
    /etc/machine-id /etc/os-release /etc/mime.types /etc/localtime /etc/timezone /var/run/ /run/systemd/ /etc/ld.so.
"""
_CREDENTIALS = "/run/secrets/ ~/.aws/ ~/.azure/ ~/.kube/ ~/.ssh/ ~/.netrc ~/.config/gcloud/ ~/.cache/huggingface/token"
_OF_COMPILERS = """
    ~/.nv/ ~/.triton/ ~/.cache/fontconfig/ ~/.cache/matplotlib/ ~/.cache/numba/ ~/.cache/pip/ ~/.cache/uv/
    /tmp/torchinductor_
"""
_COMPILER_VARIABLES = ("MPLCONFIGDIR", "NUMBA_CACHE_DIR", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR")
_OF_DOWNLOADS = "/usr/share/ /var/cache/ ~/.cache/huggingface/ ~/.cache/torch/"
_DOWNLOAD_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "TORCH_HOME")
_KEY_VARIABLES = (TOKEN_FILE_VARIABLE, "FTRAY_TLS_DIR")
_OF_JOBS = re.compile(rb"/environments/|/job-files/")
"""The folders in which a node keeps its copies of jobs' files."""
_TRANSIENT = re.compile(rb"(?<![a-z])(logs?|lock|wandb)(?![a-z])[^/]*(/[^/]*)?$|/(tmp|events\.out)[^/]*$|\.(out|err)$")
_STANDARD = os.fsencode(STANDARD_FOLDER)


class Roots:
    """The folders with which a job's files move: its working directory, and those from which it imports its modules.
    `session` is the node's folder, if there is one."""

    def __init__(self, working_dir: str, session: str = "") -> None:
        self.working_dir = os.fsencode(working_dir or "/")
        imported = [x for x in sys.path if isinstance(x, str) and os.path.isabs(x) and not is_installed_path(x)]
        folders = dict.fromkeys([self.working_dir, *map(os.fsencode, imported)])
        self.folders = [folder for folder in folders if folder != b"/" and not (folder + b"/").startswith(_STANDARD)]
        of_python = [
            f"{prefix}/{x}" for prefix in (sys.prefix, sys.base_prefix) for x in ("bin/", "lib/", "pyvenv.cfg")
        ]
        of_machine = f"{_OF_THE_KERNEL} {_OF_THE_SYSTEM} {_CREDENTIALS} {_OF_COMPILERS}".split()
        of_ftray = [FTRAY_FOLDER, *(os.environ[name] for name in _KEY_VARIABLES if os.environ.get(name))]
        spilled = [os.path.realpath(f"{session}/spill") + "/"] if session else []
        self._session = os.fsencode(session) + b"/" if session else b"\0"
        self.ignored = self._prefixes(
            [*of_machine, *of_python, STANDARD_FOLDER, *of_ftray, *spilled], _COMPILER_VARIABLES
        )
        """The prefixes of the paths that count for no task."""
        self.downloads = self._prefixes(_OF_DOWNLOADS.split(), _DOWNLOAD_VARIABLES)
        """The prefixes of the paths that count only by the content that was read there."""
        self.incidental = {os.fsencode(os.environ.get(name, "")) for name in ("PWD", "OLDPWD")}
        """Folders that every shell tests for, and those that a library creates for its cache."""
        for path in (*self.ignored, *self.downloads):
            while path := path.rpartition(b"/")[0]:
                self.incidental.add(path)

    def _prefixes(self, spelled: Iterable[str], variables: Iterable[str]) -> tuple[bytes, ...]:
        named = [os.path.join(os.environ[name], "") for name in variables if os.environ.get(name)]
        prefixes = [os.fsencode(os.path.expanduser(each)) for each in (*spelled, *named)]
        return tuple(each for each in prefixes if not (self.working_dir + b"/").startswith(each))

    def is_ignored(self, path: bytes) -> bool:
        if path.startswith(self._session) and not _OF_JOBS.search(path):
            return True
        return is_ignored(path, self.ignored) or is_bookkeeping(path.rpartition(b"/")[2])

    def name_of(self, path: bytes, directory: bytes) -> tuple[bytes, bytes]:
        """The `name` and `root` of a `File`. `directory` is the current one, if the task has spelled a relative
        path."""
        follows_working_dir = directory == self.working_dir
        for folder in self.folders[:1] if follows_working_dir else self.folders:
            if (path + b"/").startswith(folder + b"/"):
                is_plain = follows_working_dir and folder == self.working_dir
                return path[len(folder) + 1 :] or b".", b"" if is_plain else folder
        return os.path.relpath(path, self.working_dir) if follows_working_dir else path, b""

    def path_of(self, name: bytes, root: bytes = b"") -> bytes:
        return name if name.startswith(b"/") else (root or self.working_dir) + b"/" + name

    def candidates(self, file: File) -> list[bytes]:
        """The paths that a task may use now in place of a recorded file.

        If the job has moved, nothing tells a fixed path into its old folder from one that follows `__file__`. So both
        count, unless the old folder was a node's copy of the job's files. A result may still name an output there.
        """
        recorded = self.path_of(file.name, file.root)
        if not file.root or file.root in self.folders:
            return [recorded]
        moved = [path for folder in self.folders if os.path.exists(path := self.path_of(file.name, folder))][:1]
        if not _OF_JOBS.search(file.root):
            return [recorded, *moved]
        return [recorded] * (file.kind in OUTPUTS) + (moved or [self.path_of(file.name)])


def is_transient(path: bytes) -> bool:
    """Whether a file that is written bit by bit is named like a log, a lock or a temporary file."""
    return _TRANSIENT.search(path) is not None


def is_bookkeeping(entry: bytes) -> bool:
    """Whether the name in a folder is that of a checkpoint, or of Python's cache."""
    if entry.startswith(b"ftray-"):
        return formats.is_own_name(os.fsdecode(entry))
    return entry == b"__pycache__"
