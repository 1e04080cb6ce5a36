"""`make bench-memory`: times work that is larger than the object store, on ftray, Ray and Dask's own cluster.

Each measurement has a fresh process and two cores, leaves out start-up and imports, and checks its result. The table
has medians. The driver's memory is its peak private memory; with Dask's cluster that includes the scheduler.
Exits with 1 if a measurement failed or gave a wrong result. A missed target is only reported.
"""

from __future__ import annotations

import argparse
import compileall
import json
import math
import os
import sys
from pathlib import Path

from ftray.perf.memory import report, tpch_tables
from ftray.perf.memory.launch import CHECKOUT, MeasurementError, Setup, measure
from ftray.perf.memory.rows import ROWS, SYSTEMS, Row, select


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def make_parser() -> argparse.ArgumentParser:
    groups: dict[str, list[str]] = {}
    for row in ROWS:
        groups.setdefault(row.group if row.default else f"{row.group} (only if named)", []).append(row.name)
    lines = ["groups and their rows:", *(f"  {group}: {' '.join(names)}" for group, names in groups.items())]
    lines += ["", "systems:", *(f"  {name}: {text}" for name, text in SYSTEMS.items())]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "ftray", "tpch")
    parser = argparse.ArgumentParser(
        "make bench-memory", description=__doc__, epilog="\n".join(lines), formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", help="a row, a group, or a pattern such as 'q1*'")
    add("--systems", type=lambda text: text.split(","), help="such as ftray,ray (default: all that a row has)")
    add("--other", type=Path, metavar="CHECKOUT", help="for tasks, scheduling, or any row if --systems names other")
    add("--scale", type=positive, default=1.0, help="multiplies the data and the numbers of tasks (default: 1)")
    add("--repeats", type=int, default=1, help="measurements of each row on each system (default: 1)")
    add("--store-mb", type=positive, default=400, help="of the object store, unless a row has its own (default: 400)")
    add("--timeout", type=positive, default=1800, help="seconds for each measurement (default: 1800)")
    add("--data", type=Path, default=cache, metavar="FOLDER", help=f"keeps the TPC-H tables (default: {cache})")
    add("--json", action="store_true", help="print JSON, with every sample, instead of the table")
    return parser


def systems_of(row: Row, asked: list[str] | None, has_other: bool) -> list[str]:
    if asked is None:
        return [system for system in ("ftray", *row.rivals) if system != "other" or has_other]
    return [system for system in SYSTEMS if system in asked and system in ("ftray", "other", *row.rivals)]


def measure_row(row: Row, systems: list[str], repeats: int, setup: Setup) -> report.Samples:
    """The systems take turns, in alternating order, so that a drift of the machine favours none."""
    samples: dict[str, list[report.Figures | None]] = {system: [] for system in systems}
    for repeat in range(repeats):
        for system in systems[:: -1 if repeat % 2 else 1]:
            try:
                figures = measure(row, system, setup)
                said = ", ".join(f"{name} {round(value, 4):,}" for name, value in figures.items())
            except MeasurementError as error:
                figures = None
                said = f"failed: {error}"
            samples[system].append(figures)
            print(f"{row.name} on {system}: {said}", file=sys.stderr)
    return samples


def main() -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args()
    try:
        rows = select(options.rows)
    except ValueError as error:
        parser.error(str(error))
    if unknown := [name for name in options.systems or () if name not in SYSTEMS]:
        parser.error(f"no system is named {unknown[0]}: choose from {', '.join(SYSTEMS)}")
    if options.repeats < 1:
        parser.error("--repeats must be at least 1")
    other = options.other and options.other.resolve()
    if (other or "other" in (options.systems or ())) and not (other and (other / "ftray" / "__init__.py").exists()):
        parser.error("--other must name a checkout of ftray: the folder that has the package ftray in it")
    plan = [(row, systems) for row in rows if (systems := systems_of(row, options.systems, bool(other)))]
    if not plan:
        parser.error("none of these rows runs on these systems")

    for checkout in filter(None, (CHECKOUT, other)):
        compileall.compile_dir(checkout / "ftray", quiet=2)  # Compiling on import would add to a driver's memory.
    needs_tables = any(row.program.startswith("tpch:") for row, _ in plan)
    tables = str(tpch_tables.prepare(options.data.resolve(), options.scale)) if needs_tables else ""
    setup = Setup(options.scale, round(options.store_mb * 1e6), options.timeout, tables, other)
    print(f"ftray from {CHECKOUT}, scale {setup.scale:g}, a store of {options.store_mb:g} MB", file=sys.stderr)
    summary = report.summarise([(row, measure_row(row, systems, options.repeats, setup)) for row, systems in plan])
    if options.json:
        print(json.dumps({"scale": setup.scale, "store_bytes": setup.store_bytes, **summary}, indent=2))
    else:
        print(report.markdown(summary))
    return int(any(figures["failed"] for row in summary["rows"] for figures in row["systems"].values()))


if __name__ == "__main__":
    sys.exit(main())
