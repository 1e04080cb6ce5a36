"""The rows of the suite `libraries`. Each runs a script of `workloads/` on three local nodes.

Role: pure data. The first round of a workload starts workers and imports the library there, and is left out. Its CPU
time is that of the driver and all processes of the cluster.
"""

from __future__ import annotations

from benchmarks.rows import FTRAY, LIBRARIES, RAY, Row, Suite

SUITE = Suite("libraries", "programs of libraries that import ray, on ftray and on Ray", environment=LIBRARIES)
WORKLOADS = {
    "modin": ["modin_workload.py"],
    "daft": ["daft_workload.py"],
    "prefect": ["prefect_workload.py"],
    "hamilton": ["hamilton_workload.py"],
    "hydra": ["hydra_workload.py"],
    "xgboost": ["xgboost_workload.py"],
    "xgboost-elastic": ["xgboost_workload.py", "elastic"],
    "flower": ["flower_workload.py"],
    "flower-legacy": ["flower_workload.py", "legacy"],
    "pymoo": ["pymoo_workload.py"],
    "evotorch": ["evotorch_workload.py"],
    "torch": ["torch_workload.py"],
}
"""The script and the arguments of each workload. A name with a hyphen is a variant of another."""


def _workload(name: str) -> Row:
    return Row(
        SUITE,
        name,
        f"a round of {name}",
        "programs:rounds",
        systems=(FTRAY, RAY),
        arguments={"workload": name},
        default="-" not in name,
        repeats=2,
        fresh=False,
    )


def _rate(library: str, case: str, title: str) -> Row:
    return Row(
        SUITE,
        f"{library}-{case}",
        title,
        "programs:rate",
        "/s",
        more_is_better=True,
        systems=(FTRAY, RAY),
        arguments={"script": f"{library}_rates.py", "case": case},
        group=library,
        repeats=2,
    )


ROWS = (
    *map(_workload, WORKLOADS),
    _rate("serve", "handle", "Serve's requests, by handle"),
    _rate("serve", "http", "Serve's requests, by HTTP"),
    _rate("rllib", "sampling", "RLlib's samples, without training"),
    _rate("rllib", "training", "RLlib's samples, with training"),
)
