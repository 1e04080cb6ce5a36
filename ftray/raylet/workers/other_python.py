"""Restarts a forked worker in a new interpreter: a virtual environment's, a `py_executable`, or for a hash seed.

Role: shell. `execute` runs in the fork server's child, and `main` in the same process after `exec`. The process keeps
its pid, group, output and parent-death signal, so the fork server treats it like any worker. A command such as
`uv run` stays as that process, and the worker is its child, which dies with it.

Rejected: only extending a forked worker's import path (modules that are already imported would keep the node's version,
and extension modules cannot be reloaded).
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
import types
from typing import NoReturn

import msgspec

from ftray.base import system
from ftray.base.hash_seed import SEED_VARIABLE, format_seed
from ftray.base.wire.termination import attach_termination_flags
from ftray.store.arena import memory_file

ENCODED_CHARS_MAX = 64_000
"""A request to the fork server has room for a `Command` of this length."""
_SCRIPT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "other_python_start.py")


class Command(msgspec.Struct):
    """A `py_executable`. Its encoded form stands wherever the path of an interpreter can."""

    words: list[str]
    cwd: str
    path: str
    """The value of PATH for the command."""
    variables: dict[str, str]

    def encode(self) -> str:
        """Raises ValueError if it is too long."""
        text = json.dumps(msgspec.structs.astuple(self))
        if len(text) > ENCODED_CHARS_MAX:
            raise ValueError(f"py_executable, PATH and uv's variables have more than {ENCODED_CHARS_MAX:,} characters")
        return text

    def enter(self) -> list[str]:
        """Gives this process the command's folder and variables. Returns the words that come before a script."""
        os.environ.update(self.variables, PATH=self.path)
        if self.cwd:
            os.chdir(self.cwd)
        words = self.words
        names = [
            os.path.basename(word) for before, word in zip(["", *words], words) if before not in ("-p", "--python")
        ]
        if names[0] == "uv" and not any(name.rstrip("0123456789.") == "python" for name in names):
            return [*words, "python"]  # Given a script, uv may look for the project in the script's folder.
        return words


def is_command(python: str) -> bool:
    return python.startswith("[")


def execute(
    python: str,
    hash_seed: int | None,
    entry: str,
    start_type: str,
    start: bytes,
    flags_fd: int,
    kept_fds: tuple[int, ...],
) -> NoReturn:
    """`start` holds the cluster's token, so it is passed in a file. Raises OSError."""
    start_fd = memory_file("ftray-worker-start")
    os.pwrite(start_fd, start, 0)
    fds = (start_fd, flags_fd, *kept_fds)
    for fd in fds:
        os.set_inheritable(fd, True)
    if hash_seed is not None:
        os.environ[SEED_VARIABLE] = format_seed(hash_seed)
    home = os.path.dirname(sys.modules["ftray"].__path__[0])
    first = sys.path if python == sys.executable else []  # The node may have its launcher's path.
    last = sys.path if is_command(python) else []
    restored = {"PATH": os.environ.get("PATH", os.defpath)}  # `env_vars` may refer to the node's value.
    setting = json.dumps(["{}.{}".format(*sys.version_info), home, first, last, restored])
    words = Command(*json.loads(python)).enter() if is_command(python) else [python, "-P"]
    try:
        os.execvp(words[0], [*words, _SCRIPT, setting, entry, start_type, *map(str, (os.getpid(), *fds))])
    except OSError as error:
        os.write(2, os.fsencode(f"{words[0]} cannot be run on this node: {error.strerror}\n"))
        raise SystemExit(127) from None


def main() -> None:
    system.set_process_name("ftray:worker")
    names = sys.argv[1:3]
    forked_pid, start_fd, *fds = map(int, sys.argv[3:])
    if forked_pid != os.getpid():
        system.set_parent_death_signal(signal.SIGKILL)
    for fd in fds:
        os.set_inheritable(fd, False)
    attach_termination_flags(fds[0], forked_pid)
    with open(start_fd, "rb") as file:
        start = file.read()
    function, start_type = (
        getattr(importlib.import_module(module), name) for module, _, name in (each.partition(":") for each in names)
    )
    sys.modules["__main__"] = types.ModuleType("__main__")
    sys.argv = [""]
    function(msgspec.msgpack.decode(start, type=start_type))
