"""Chaos harness: injects faults into a cluster of real processes on a schedule, then checks its guarantees.

Role: pure; this module only locates the shipped files.
"""

from __future__ import annotations

from pathlib import Path

SHIPPED = Path(__file__).resolve().parents[2] / "chaos"
"""The shipped suites and workloads. The directory is next to `ftray` in a checkout and in an installed wheel. It is
located by path, because `import chaos` may find a user's module."""
