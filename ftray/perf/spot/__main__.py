"""`make bench-spot`: times programs on workers that are taken away in groups, on ftray, Ray and Dask's own cluster.

A head without CPUs has four workers with one CPU. Every 6 to 10 s one, two or all of them are killed without notice,
and replaced. Each program needs 30 s undisturbed, and checks its result. The useful share is the time that its tasks
need, over the time for which workers were up and joined. The table has medians.
Exits with 1 if ftray failed or did not finish. A missed target is only reported.
"""

from __future__ import annotations

import argparse
import json
import sys

from ftray.perf.memory.__main__ import positive
from ftray.perf.memory.launch import CHECKOUT, MeasurementError, run_child
from ftray.perf.memory.report import Figures, Samples
from ftray.perf.spot import report
from ftray.perf.spot.programs import PROGRAMS

SYSTEMS = {
    "ftray": "the ftray that this program imports",
    "unprotected": "ftray with protect_results=0",
    "ray": "Ray; actors and tasks save their state in the head's key-value store",
    "dask": "Dask's own cluster; the driver holds the actors' state, and the scheduler the tasks' progress",
}
START_S = 120.0
"""For starting and stopping a cluster, on top of the limit."""


def make_parser() -> argparse.ArgumentParser:
    lines = ["programs:", *(f"  {name}: {program.__doc__}" for name, program in PROGRAMS.items())]
    lines += ["", "systems:", *(f"  {name}: {text}" for name, text in SYSTEMS.items())]
    parser = argparse.ArgumentParser(
        "make bench-spot", description=__doc__, epilog="\n".join(lines), formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("programs", nargs="*", metavar="PROGRAM", help="default: all")
    add("--systems", type=lambda text: text.split(","), help="default: ftray,ray,dask, or ftray,unprotected")
    add("--unlabelled", action="store_true", help="do not label the workers as spot machines")
    add("--no-kills", action="store_true", help="measure what protection costs when nothing is lost")
    add("--seed", type=int, default=0, help="of the first repeat's kills; each repeat takes the next (default: 0)")
    add("--scale", type=positive, default=1.0, help="multiplies the steps and the time between kills (default: 1)")
    add("--repeats", type=int, default=1, help="measurements of each program on each system (default: 1)")
    add("--limit", type=positive, default=100, help="seconds after which a program is unfinished (default: 100)")
    add("--json", action="store_true", help="print JSON, with every sample, instead of the table")
    return parser


def measure(program: str, systems: list[str], options: argparse.Namespace) -> Samples:
    """The systems take turns, in alternating order, and get the same kills."""
    samples: dict[str, list[Figures | None]] = {system: [] for system in systems}
    for repeat in range(options.repeats):
        for system in systems[:: -1 if repeat % 2 else 1]:
            request = {
                "program": program, "system": system, "labelled": not options.unlabelled, "kills": not options.no_kills,
                "seed": options.seed + repeat, "scale": options.scale, "limit_s": options.limit,
            }  # fmt: skip
            try:
                figures = run_child([sys.executable, "-m", "ftray.perf.spot.child"], request, options.limit + START_S)
                said = ", ".join(f"{name} {round(value, 3):,}" for name, value in figures.items())
            except MeasurementError as error:
                figures = None
                said = f"failed: {error}"
            samples[system].append(figures)
            print(f"{program} on {system}: {said}", file=sys.stderr)
    return samples


def main() -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args()
    systems = options.systems or (["ftray", "unprotected"] if options.no_kills else ["ftray", "ray", "dask"])
    for what, names, known in (("program", options.programs, PROGRAMS), ("system", systems, SYSTEMS)):
        if unknown := [name for name in names if name not in known]:
            parser.error(f"no {what} is named {unknown[0]}: choose from {', '.join(known)}")
    if options.repeats < 1:
        parser.error("--repeats must be at least 1")

    print(f"ftray from {CHECKOUT}, scale {options.scale:g}, seed {options.seed}", file=sys.stderr)
    target = report.OVERHEAD[not options.unlabelled] if options.no_kills else report.USEFUL
    rows = [report.summarise(name, measure(name, systems, options), target) for name in options.programs or PROGRAMS]
    if options.json:
        print(json.dumps({"options": vars(options), "rows": rows}, indent=2))
    else:
        print(report.markdown(rows, options.limit))
    return int(any(row["systems"]["ftray"]["outcome"] != "right" for row in rows if "ftray" in row["systems"]))


if __name__ == "__main__":
    sys.exit(main())
