"""Ray's reader of log files, which ROLL subclasses when it is imported, but runs only if it starts the nodes itself.

ftray's nodes read their workers' pipes instead, so making a monitor is refused.
"""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import psutil

RAY_RUNTIME_ENV_LOG_TO_DRIVER_ENABLED = False
WORKER_LOG_PATTERN = re.compile(r".*worker()-(\d+)")
"""The second group is the pid. The first is empty, because the file's name has no job."""
RUNTIME_ENV_SETUP_PATTERN = re.compile(r"(?!)")
"""Matches nothing: no job has a file for the setup of its environments."""

LogFileInfo = SimpleNamespace
is_proc_alive = psutil.pid_exists


class LogMonitor:
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        raise NotImplementedError(
            "ftray has no log monitor, because nodes forward their workers' output: use init(log_to_driver=True), "
            "or `ftray logs`"
        )
