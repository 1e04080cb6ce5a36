"""Restarts a forked worker in a new interpreter: that of a virtual environment, or one with another hash seed.

Role: shell. `execute` runs in the fork server's child, and `main` in the same process after `exec`. The process keeps
its pid, group, output and parent-death signal, so the fork server treats it like any worker.

Rejected: only extending a forked worker's import path (modules that are already imported would keep the node's version,
and extension modules cannot be reloaded).
"""

from __future__ import annotations

import importlib
import os
import sys
import types
from typing import NoReturn

import msgspec

from ftray import system
from ftray.hash_seed import SEED_VARIABLE, format_seed
from ftray.store.arena import memory_file
from ftray.wire.termination import attach_termination_flags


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
    code = f"from {__name__} import main; main()"
    if python == sys.executable:  # The node may have found ftray through its launcher's path.
        code = f"import sys; sys.path[:] = {sys.path!r}; {code}"
    os.execv(python, [python, "-P", "-c", code, entry, start_type, *map(str, fds)])


def main() -> None:
    system.set_process_name("ftray:worker")
    names, (start_fd, *fds) = sys.argv[1:3], map(int, sys.argv[3:])
    for fd in fds:
        os.set_inheritable(fd, False)
    attach_termination_flags(fds[0])
    with open(start_fd, "rb") as file:
        start = file.read()
    function, start_type = (
        getattr(importlib.import_module(module), name) for module, _, name in (each.partition(":") for each in names)
    )
    sys.modules["__main__"] = types.ModuleType("__main__")
    sys.argv = [""]
    function(msgspec.msgpack.decode(start, type=start_type))
