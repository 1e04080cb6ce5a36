"""Loads the shipped suites, and builds the default suite for a user's script.

Role: shell: reads the TOML files in the top-level `chaos/suites/`.
"""

from __future__ import annotations

from msgspec.structs import replace

from ftray.chaos import SHIPPED
from ftray.chaos.suite import ClusterSpec, Suite, WorkloadSpec, checked, read

FOLDER = SHIPPED / "suites"


def names() -> list[str]:
    """The shipped suites, in alphabetical order."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def read_named(name: str) -> Suite:
    """Reads one of `names`."""
    return read((FOLDER / f"{name}.toml").read_bytes())


def with_program(suite: Suite, workload: WorkloadSpec) -> Suite:
    """The cluster and the faults of a suite, for a user's program. Raises ImpossibleError."""
    return checked(replace(suite, workload=workload))


def of_program(workload: WorkloadSpec, started: bool = True) -> Suite:
    """The suite for a program without a suite file. Its faults are aimed (`aiming.py`). Nodes and heads are
    killed only in a cluster that the harness has `started`, because nothing else would restart them. Raises
    ImpossibleError."""
    victims = "workers and actors, nodes and the leader" if started else "workers and actors"
    return checked(
        Suite(
            about=f"Your program runs while {victims} are killed.",
            duration_s=20,
            cluster=ClusterSpec(nodes=2, cpus=2, object_store_mb=1024),
            workload=workload,
            fault=[],
        )
    )
