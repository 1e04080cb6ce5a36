"""The rows of the suite `preload`: each case of `script.py` with each library, with and without preloading, and on Ray.

Role: pure data. Each measurement has two CPUs, and checks its result. No program names its library in advance.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from benchmarks.rows import FTRAY, LIBRARIES, OURS, RAY, Row, Suite, System, Target

SUITE = Suite(
    "preload",
    "new workers that import a large library, with and without preloading, and on Ray",
    environment=LIBRARIES,
    # `restart` and `retry` report the median over their kills.
    settings={"kills": 10, "actors": 16, "trials": 40},
)
ON = replace(FTRAY, variables={"FTRAY_PRELOAD_LIBRARIES": "1"})
OFF = System("off", OURS, variables={"FTRAY_PRELOAD_LIBRARIES": "0"})


def _case(case: str, title: str, targets: Sequence[Target] = (), unit: str = "s", repeats: int = 1) -> list[Row]:
    """A row for each library, whose name replaces `{}` in the title."""
    return [
        Row(
            SUITE,
            f"{case}-{library}",
            title.format(library),
            "launch:measure",
            unit,
            systems=(ON, OFF, RAY),
            targets=targets,
            arguments={"case": case, "library": library},
            group=case,
            repeats=repeats,
            timeout_s=900,
            prepare="launch:read_library",
        )
        for library in ("pandas", "torch")
    ]


ROWS = (
    *_case("restart", "restart of a killed actor that imports {}", [Target(60)], "ms"),
    *_case("retry", "retry of a killed task that imports {}", [Target(60)], "ms"),
    *_case("actors", "new actors that import {}", [Target(15, RAY.label), Target(3, RAY.label, "pss_bytes")]),
    *_case("actors-at-once", "new actors that import {}, straight after its first use"),
    *_case("first", "init() to the result of a task that imports {}", [Target(1, OFF.label)], repeats=5),
    *_case("tune", "short trials of Ray Tune, with {}", [Target(4, RAY.label)]),
)
