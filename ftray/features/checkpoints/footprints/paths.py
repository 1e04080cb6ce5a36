"""Names files so that a job in another folder finds its own, and finds the paths in arguments, results and commands.

Role: shell; it reads the working directory and the import path. Paths are bytes, since they need not be valid text.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

from ftray.base.origins import STANDARD_FOLDER, is_installed_path, is_users_module
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.footprints.records import File

VALUES_MAX = 2_000
"""The most values inside a call's arguments, or inside its result, that are searched for paths."""
WORDS_MAX = 32
"""After this many strings, only those with a dot or a slash are taken for paths."""
PATH_CHARACTERS_MAX = 1024

_STANDARD = os.fsencode(os.path.dirname(STANDARD_FOLDER))
_OF_THE_MACHINE = (b"/proc/", b"/sys/", b"/dev/fd/", b"/dev/std", _STANDARD + b"/")
_OF_PYTHON = re.compile(rb"/(site-packages|dist-packages|__pycache__)(/|$)")
_OF_LIBRARIES = (
    "/bin/", "/sbin/", "/lib/", "/usr/bin/", "/usr/sbin/", "/usr/lib/", "/usr/share/", "/var/cache/", "/run/secrets/",
    "/var/run/", "/etc/ssl/", "/etc/pki/", "/etc/fonts/", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf",
    "/etc/machine-id", "/etc/os-release", "/etc/mime.types", "/etc/localtime", "/etc/timezone", "/etc/passwd",
    "~/.cache/", "~/.aws/", "~/.azure/", "~/.kube/", "~/.ssh/", "~/.netrc", "~/.triton/", "~/.config/gcloud/",
    "~/.config/matplotlib/",
)  # fmt: skip
"""System files, caches and credentials, which count only if the user's own code opens them."""
_CACHE_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME", "MPLCONFIGDIR", "NUMBA_CACHE_DIR", "TRITON_CACHE_DIR")


class Roots:
    """The folders with which a job's files move: its working directory, and those from which it imports its modules."""

    def __init__(self, working_dir: str) -> None:
        self.working_dir = os.fsencode(working_dir or "/")
        imported = [x for x in sys.path if isinstance(x, str) and os.path.isabs(x) and not is_installed_path(x)]
        folders = dict.fromkeys([self.working_dir, *map(os.fsencode, imported)])
        self.folders = [folder for folder in folders if folder != b"/" and not folder.startswith(_STANDARD)]
        caches = [os.path.join(os.environ[name], "") for name in _CACHE_VARIABLES if os.environ.get(name)]
        programs = os.path.join(sys.prefix, "bin", "")
        prefixes = [os.fsencode(os.path.expanduser(each)) for each in (*_OF_LIBRARIES, *caches, programs)]
        self._of_libraries = tuple(each for each in prefixes if not (self.working_dir + b"/").startswith(each))

    def is_ignored(self, path: bytes, by_library: bool) -> bool:
        """Whether an absolute path is no input of any task."""
        if (path + b"/").startswith(_OF_THE_MACHINE) or _OF_PYTHON.search(path):
            return True
        if by_library and (path + b"/").startswith(self._of_libraries):
            return True
        return is_bookkeeping(path.rpartition(b"/")[2])

    def name_of(self, path: bytes, was_relative: bool = False) -> tuple[bytes, bytes]:
        """The `name` and `root` of a `File`, from its absolute path and from how the task has spelled it."""
        follows_working_dir = was_relative and os.getcwdb() == self.working_dir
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
        count.
        """
        recorded = self.path_of(file.name, file.root)
        if not file.root or file.root in self.folders:
            return [recorded]
        moved = filter(os.path.exists, (self.path_of(file.name, folder) for folder in self.folders))
        return [recorded, *islice(moved, 1)]


def is_bookkeeping(entry: bytes) -> bool:
    """Whether the name in a folder is that of a checkpoint, or of Python's cache."""
    if entry.startswith(b"ftray-"):
        return formats.is_own_name(os.fsdecode(entry))
    return entry == b"__pycache__"


def paths_in(values: Iterable[Any]) -> list[str]:
    """The strings and paths in values, containers and plain objects that may name files. Runs none of their code."""
    found: list[str] = []
    ahead = list(values)
    for value in ahead:
        kind = type(value)
        inner: Iterable[Any] = ()
        if kind is int or kind is float or value is None:
            continue
        if issubclass(kind, str):
            if 0 < len(value) < PATH_CHARACTERS_MAX and (len(found) < WORDS_MAX or "." in value or "/" in value):
                found.append(value.removeprefix("file://"))
        elif issubclass(kind, PurePath):
            found.append(PurePath.__str__(value))
        elif issubclass(kind, dict):
            inner = dict.values(value)
        elif kind is list or kind is set or kind is frozenset:
            inner = value
        elif issubclass(kind, tuple):
            inner = tuple.__iter__(value)
        else:
            inner = _fields_of(value, kind)
        ahead += islice(inner, max(0, VALUES_MAX - len(ahead)))
    return [text for text in found if "\0" not in text and "\n" not in text]


def _fields_of(value: Any, kind: type) -> list[Any]:
    """The attributes of a namespace, a dataclass or an instance of another class of the user."""
    module = str(kind.__module__)
    if kind is not SimpleNamespace and module != "argparse" and not is_users_module(module):
        return []
    with suppress(AttributeError):
        return list(object.__getattribute__(value, "__dict__").values())
    fields = []
    for name in vars(kind).get("__slots__", ()):
        with suppress(AttributeError):
            fields.append(object.__getattribute__(value, name))
    return fields


def paths_in_command(command: Any, folder: Any) -> list[str]:
    """The words of a command that may name files. The command is a line for a shell, or a list of arguments."""
    given = command if isinstance(command, list | tuple) else [command]
    words = [os.fsdecode(each) for each in given[:VALUES_MAX]]
    if not words:
        return []
    for line in [word for word in words if " " in word and len(word) < 16 * PATH_CHARACTERS_MAX]:
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        with suppress(ValueError):
            words += list(lexer)
    modules = [name.replace(".", "/") + ".py" for flag, name in pairwise(words) if flag == "-m"]
    values = [word.partition("=")[2] for word in words]
    found = paths_in([shutil.which(words[0]), *words, *modules, *values])
    return [os.path.join(os.fsdecode(folder or ""), word) for word in found]
