"""The engine's view of a driver, which runs the rounds of a user's program or of a shipped workload."""

from __future__ import annotations

import subprocess
from abc import ABC, abstractmethod


class Driver(ABC):
    process: subprocess.Popen[bytes]
    """The driver's process, which exists unless `is_gone` is true."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.ends_ms: list[float] = []
        """When the driver connected, and when each successful round ended."""
        self.killed = False
        """Killed by a fault, so its exit is not a failure."""
        self.over = False
        """Whether the driver has disconnected or died."""
        self.failed = False
        """Whether a failure has stopped the driver's rounds."""
        self.left: list[str] | None = None
        """The driver's leaks after the last round; None until reported."""

    @property
    def rounds(self) -> int:
        """The number of successful rounds."""
        return max(0, len(self.ends_ms) - 1)

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether the driver has done its last round."""

    @property
    @abstractmethod
    def is_gone(self) -> bool:
        """Whether the driver has no process now."""

    @abstractmethod
    def read_events(self) -> None:
        """Reads the driver's progress, without waiting."""

    @abstractmethod
    def close(self) -> None:
        """Kills the driver if it is still running."""
