"""Branch coverage of recovery, ownership and pulls under random simulated scenarios alone: `make sim-coverage`.

Each run is a forked process that leaves by `os._exit`, so it saves its own data file. Code that runs on import counts.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import coverage

ROOT = Path(__file__).resolve().parents[2]
AREAS = {
    "recovery": (
        "owner/shell/submission/recovery.py", "owner/shell/submission/resubmission.py", "owner/lineage/table.py",
        "owner/lineage/reconstruction.py", "owner/lineage/references.py", "owner/references/objects.py",
    ),
    "ownership": ("owner/references/*.py", "owner/lineage/*.py", "owner/tasks/*.py"),
    "pulls": (
        "raylet/objects/pull_manager.py", "raylet/objects/transfers.py", "raylet/objects/copy_search.py",
        "raylet/objects/partial_object.py", "store/pull_queue.py",
    ),
}  # fmt: skip
"""Patterns under ftray/. A file belongs to the first area that names it."""


def files_by_area() -> dict[str, list[str]]:
    areas: dict[str, str] = {}
    for area, patterns in AREAS.items():
        for pattern in patterns:
            paths = sorted((ROOT / "ftray").glob(pattern))
            if not paths:
                sys.exit(f"no file matches ftray/{pattern}: update AREAS in {__file__}")
            areas = dict.fromkeys(map(str, paths), area) | areas
    return {area: sorted(path for path in areas if areas[path] == area) for area in AREAS}


def measure(tracer: coverage.Coverage, seeds: range) -> list[int]:
    """Runs the seeds, and returns those that failed."""
    tracer.start()
    from ftray.sim.cluster import isolation
    from property_tests.searches.cluster.runner import run_scenario
    from property_tests.searches.cluster.scenario import Choices, draw_scenario

    isolation.before_exit.append(tracer.save)
    failed = [seed for seed in seeds if not run_scenario(draw_scenario(seed, Choices())).ok]
    tracer.stop()
    tracer.save()
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=500, help="how many, from 0")
    seeds = range(parser.parse_args().seeds)
    areas = files_by_area()
    with tempfile.TemporaryDirectory() as directory:
        tracer = coverage.Coverage(
            f"{directory}/data", data_suffix=True, branch=True, concurrency="greenlet", config_file=False,
            include=[path for paths in areas.values() for path in paths],
        )  # fmt: skip
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        failed = measure(tracer, seeds)
        tracer.combine()
        for area, paths in areas.items():
            print(f"\n{area}")
            tracer.report(paths, show_missing=True, skip_empty=True)
            counts = [each for path in paths for each in tracer.branch_stats(path).values()]
            total, taken = (sum(column) for column in zip(*counts))
            print(f"branches taken: {taken} of {total} ({taken / total:.0%})")
    print(f"\n{len(seeds)} seeds; failed: {failed or 'none'}")


if __name__ == "__main__":
    main()
