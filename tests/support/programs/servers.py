"""An actor that starts processes which try to outlive it. Drivers and their workers import this module."""

from __future__ import annotations

import os
import subprocess
import sys

import ftray


def start_servers() -> list[int]:
    """One in a session of its own, and one that has also lost its parent and its environment."""
    popen = "Popen(['/bin/sleep', '600'], start_new_session=True, stdout=DEVNULL, env={})"
    code = f"from subprocess import *; print({popen}.pid)"
    orphan = int(subprocess.run([sys.executable, "-S", "-c", code], stdout=subprocess.PIPE, check=True).stdout)
    start_servers.kept = subprocess.Popen(["sleep", "600"], start_new_session=True)
    return [start_servers.kept.pid, orphan]


@ftray.remote
class Host:
    def start(self) -> list[int]:
        return [os.getpid(), *start_servers()]
