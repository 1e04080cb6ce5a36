"""The suites that come with ftray, a TOML file for each; and the one for a program of the user's.

Role: shell: reads the files beside it.
"""

from __future__ import annotations

from pathlib import Path

from ftray.chaos.suite import ClusterSpec, FaultSpec, Suite, WorkloadSpec, checked, read

FOLDER = Path(__file__).parent


def names() -> list[str]:
    """In alphabetical order."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def read_named(name: str) -> Suite:
    """One of `names`."""
    return read((FOLDER / f"{name}.toml").read_bytes())


def of_script(path: str, started: bool = True) -> Suite:
    """Workers, nodes and heads die while a program runs again and again; workers alone in a cluster that others have
    started, where nobody would start the rest anew."""
    faults = [FaultSpec(kind="kill", target="process", every_s=2, hits_min=1)]
    if started:
        faults.append(FaultSpec(kind="kill", target="node", every_s=8, hits_min=1))
        faults.append(FaultSpec(kind="kill", target="leader", every_s=6, hits_min=1))
    return checked(
        Suite(
            about=f"A program of yours, while workers and actors{', nodes and the leading head' * started} die.",
            duration_s=20,
            cluster=ClusterSpec(nodes=2, cpus=2),
            workload=WorkloadSpec(script=path),
            fault=faults,
        )
    )
