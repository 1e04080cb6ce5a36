"""The command line of a test, whose nodes are killed afterwards."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator

import psutil
import pytest
from support.command_line import Shell, wait_for_end

from ftray.raylet.session.folders import find_sessions


@pytest.fixture
def shell() -> Iterator[Shell]:
    with tempfile.TemporaryDirectory(prefix="ft-") as root:
        shell = Shell(root)
        yield shell
        pids = [session["pid"] for session in find_sessions(root)]
        families = [
            process for pid in pids for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True))
        ]
        for process in families:
            try:
                process.kill()
            except psutil.NoSuchProcess:
                pass
        wait_for_end(families)
