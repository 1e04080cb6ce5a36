"""Chaos harness: injects faults into a cluster of real processes on a schedule, then checks its guarantees.

Role: pure; this module only locates the shipped files.
"""

from __future__ import annotations

from pathlib import Path

from ftray.base.origins import FTRAY_FOLDER

SHIPPED = Path(FTRAY_FOLDER).resolve().parent / "chaos"
"""The shipped suites and workloads. The directory is next to `ftray` in a checkout and in an installed wheel. It is
located by path, because `import chaos` may find a user's module."""
