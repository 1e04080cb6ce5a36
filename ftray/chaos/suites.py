"""Loads the shipped suites, and builds the default suite for a user's script.

Role: shell: reads the TOML files in the top-level `chaos/suites/`.
"""

from __future__ import annotations

from ftray.chaos import SHIPPED
from ftray.chaos.suite import ClusterSpec, FaultSpec, Suite, WorkloadSpec, checked, read

FOLDER = SHIPPED / "suites"


def names() -> list[str]:
    """The shipped suites, in alphabetical order."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def read_named(name: str) -> Suite:
    """Reads one of `names`."""
    return read((FOLDER / f"{name}.toml").read_bytes())


def of_script(path: str, started: bool = True) -> Suite:
    """A suite that reruns a script while workers, nodes and heads are killed. In a cluster that the harness has not
    `started`, only workers are killed, because nothing would restart the rest."""
    faults = [FaultSpec(kind="kill", target="process", every_s=2, hits_min=1)]
    if started:
        faults.append(FaultSpec(kind="kill", target="node", every_s=8, hits_min=1))
        faults.append(FaultSpec(kind="kill", target="leader", every_s=6, hits_min=1))
    return checked(
        Suite(
            about=f"Your script runs while workers and actors{', nodes and the leader' * started} are killed.",
            duration_s=20,
            cluster=ClusterSpec(nodes=2, cpus=2),
            workload=WorkloadSpec(script=path),
            fault=faults,
        )
    )
