"""The rows of the suite `client`. Its settings describe the connection, which `link.py` emulates.

Role: pure data.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.rows import FTRAY, RAY, RAY_WITH_DASHBOARD, Row, Suite, System, Target

SUITE = Suite(
    "client",
    "a client at a round trip of 50 ms, beside Ray Client",
    driver="programs:drive",
    settings={"rtt_ms": 50, "mbit_per_s": 1_000},
)
CLIENTS = (FTRAY, replace(RAY, environment=RAY_WITH_DASHBOARD, budget_s=30.0))
"""Ray Client needs gRPC, which plain Ray lacks."""

_row = partial(Row, SUITE, systems=CLIENTS, repeats=5, fresh=False)
_transfer = partial(
    _row, unit="MB/s", more_is_better=True, systems=(*CLIENTS, System("socket")), targets=(Target(0.7, "socket"),)
)
ROWS = (
    _row("connect", "`init` in a new process", "programs:connect", targets=(Target(1.0),), repeats=3, fresh=True),
    _row("call", "a task and its `get`", "programs:call", "ms", targets=(Target(60.0),)),
    _row("tasks", "10,000 tasks", "programs:tasks", targets=(Target(2.0),)),
    _transfer("upload", "100 MB to the cluster", "programs:upload"),
    _transfer("download", "100 MB from the cluster", "programs:download"),
)
