"""Control groups for tests: what a limited service, batch job or container is to the programs in it.

They are made below the group that the tests run in, so that whatever limits those holds for them too, and are gone
when the test ends, with all that still runs in them.

    with control_group("memory", "800M") as group:
        subprocess.run([sys.executable, "-c", f"{group.join}; import ftray"])
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from ftray.base import system
from ftray.raylet.memory.logic.control_groups import groups_of

LIMIT_S = 10.0
LIMITS = {
    "memory": ("memory.limit_in_bytes", "memory.max"),
    "cpu": ("cpu.cfs_quota_us", "cpu.max"),
    "pids": ("pids.max", "pids.max"),
}
"""By controller, the file that has its limit, in both versions."""


class ControlGroup:
    """A group that exists."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @property
    def join(self) -> str:
        """Python code that takes the process which runs it into the group."""
        return f"import pathlib; pathlib.Path({str(self.directory)!r}, 'cgroup.procs').write_text('0')"

    def pids(self) -> list[int]:
        return [int(pid) for pid in (self.directory / "cgroup.procs").read_text().split()]

    def used_bytes(self) -> int:
        """Of memory, whatever for."""
        names = ("memory.usage_in_bytes", "memory.current")
        return next(int(path.read_text()) for name in names if (path := self.directory / name).exists())

    def remove(self) -> None:
        """Ends what is in it. Raises AssertionError if that does not end."""
        deadline = time.monotonic() + LIMIT_S
        while True:
            for pid in self.pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            try:
                self.directory.rmdir()
                return
            except OSError:  # the last process is on its way out
                assert time.monotonic() < deadline, f"{self.directory} can't be removed: {self.pids()}"
                time.sleep(0.005)


@contextlib.contextmanager
def control_group(controller: str, limit: str) -> Iterator[ControlGroup]:
    """A group in which a controller has this limit. Raises OSError where that can't be made."""
    groups = groups_of(system.read_kernel_file, controller)
    if not groups:
        raise OSError(f"no control groups for {controller} are mounted")
    own = groups[-1]
    group = ControlGroup(Path(own.directory, f"ftray-test-{secrets.token_hex(4)}"))
    group.directory.mkdir()
    try:
        (group.directory / LIMITS[controller][own.version - 1]).write_text(limit)
        yield group
    finally:
        group.remove()


def why_not(controller: str, limit: str) -> str:
    """Why there can be no such group here, or ''."""
    try:
        with control_group(controller, limit):
            return ""
    except OSError as error:
        return f"no control group can be made to limit {controller}: {error}"
