"""`make bench-preload`: times new workers that import a large library, with and without preloading, and on Ray.

Each measurement has a fresh process and two CPUs, and checks its result. No program names its library in advance. The
table has medians. Exits with 1 if a measurement failed or gave a wrong result. A missed target is only reported.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from ftray.perf.libraries.harness import FTRAY_RUN
from ftray.perf.libraries.telemetry import TELEMETRY_OFF
from ftray.perf.memory.launch import MeasurementError, run_child
from ftray.perf.memory.report import VERDICTS, Figures, reached
from ftray.perf.memory.rows import Target
from ftray.perf.preload import script as bench_preload_child
from ftray.perf.preload.script import LIBRARIES

SYSTEMS = {"ftray": "ftray", "off": "ftray with FTRAY_PRELOAD_LIBRARIES=0", "ray": "Ray"}
HEADER = """\
| row | library | system | time | time / ftray's | PSS, MB | PSS / ftray's | targets |
| --- | --- | --- | ---: | ---: | ---: | ---: | --- |"""


@dataclass(frozen=True)
class Row:
    text: str
    targets: Sequence[Target] = ()
    in_ms: bool = False
    repeats: int = 1
    aliased: bool = False
    """It imports ray, so on ftray it runs under `ftray run`."""


_RECOVERY = (Target("≤ 60 ms", "seconds", 0.06),)
ROWS = {
    "restart": Row(
        "from SIGKILL of an actor that imports the library to the next call's answer", _RECOVERY, in_ms=True
    ),
    "retry": Row("from SIGKILL of a task that imports it to the result of its retry", _RECOVERY, in_ms=True),
    "actors": Row(
        "until new actors that import it have answered, in an idle session where one task has used it; then the PSS",
        (
            Target("≥ 15× as fast as Ray", "seconds", 1 / 15, "ray"),
            Target("≤ 1/3 of Ray's PSS", "pss_bytes", 1 / 3, "ray"),
        ),
    ),
    "actors-at-once": Row("the same, straight after that task"),
    "first": Row(
        "from init to the result of a task that imports it",
        (Target("no slower than off", "seconds", 1, "off"),),
        repeats=5,
    ),
    "tune": Row(
        "a Ray Tune run of short trials that use it",
        (Target("≥ 4× as fast as Ray", "seconds", 1 / 4, "ray"),),
        aliased=True,
    ),
}


def count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def names_among(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := [name for name in text.split(",") if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is unknown: choose from {', '.join(known)}")
        return [name for name in known if name in text.split(",")]

    return parse


def make_parser() -> argparse.ArgumentParser:
    lines = ["rows:", *(f"  {name}: {row.text}" for name, row in ROWS.items())]
    lines += ["", "systems:", *(f"  {name}: {text}" for name, text in SYSTEMS.items())]
    parser = argparse.ArgumentParser(
        "make bench-preload",
        description=__doc__,
        epilog="\n".join(lines),
        formatter_class=argparse.RawTextHelpFormatter,
    )
    add = parser.add_argument
    add("rows", nargs="*", type=names_among(ROWS), metavar="ROW", help="default: all")
    add("--systems", type=names_among(SYSTEMS), default=list(SYSTEMS), help=f"default: {','.join(SYSTEMS)}")
    add("--libraries", type=names_among(LIBRARIES), default=list(LIBRARIES), help=f"default: {','.join(LIBRARIES)}")
    add("--kills", type=count, default=10, help="of restart and retry, which report the median (default: 10)")
    add("--actors", type=count, default=16, help="of actors and actors-at-once (default: 16)")
    add("--trials", type=count, default=40, help="of tune (default: 40)")
    add("--repeats", type=count, help="measurements of each row on each system (default: 5 for first, otherwise 1)")
    add("--timeout", type=count, default=900, help="seconds for each measurement (default: 900)")
    return parser


def measure(name: str, library: str, system: str, options: argparse.Namespace) -> Figures:
    aliased = ROWS[name].aliased and system != "ray"
    request = {
        "row": name,
        "library": library,
        "api": "ray" if aliased or system == "ray" else "ftray",
        "counts": {"kills": options.kills, "actors": options.actors, "trials": options.trials},
    }
    program = [*(FTRAY_RUN if aliased else [sys.executable]), bench_preload_child.__file__]
    variables = {**TELEMETRY_OFF, "FTRAY_PRELOAD_LIBRARIES": "0" if system == "off" else "1"}
    return run_child(program, request, options.timeout, variables=variables)


def measure_row(name: str, library: str, options: argparse.Namespace) -> dict[str, Figures]:
    """The medians of each system that never failed. The systems take turns, in alternating order."""
    samples: dict[str, list[Figures]] = {system: [] for system in options.systems}
    for repeat in range(options.repeats or ROWS[name].repeats):
        for system in list(samples)[:: -1 if repeat % 2 else 1]:
            try:
                samples[system].append(figures := measure(name, library, system, options))
                said = ", ".join(f"{figure} {round(value, 4):,}" for figure, value in figures.items())
            except MeasurementError as error:
                del samples[system]
                said = f"failed: {error}"
            print(f"{name} with {library} on {system}: {said}", file=sys.stderr)
    return {
        system: {figure: statistics.median(each[figure] for each in repeats) for figure in repeats[0]}
        for system, repeats in samples.items()
    }


def cells(row: Row, system: str, medians: Mapping[str, Figures]) -> list[str]:
    if system not in medians:
        return ["**failed**", "", "", "", ""]
    figures = medians[system]
    ours = medians.get("ftray", {}) if system != "ftray" else {}
    ratios = {figure: f"{figures[figure] / value:.2f}" for figure, value in ours.items()}
    verdicts = [f"{target.text}: {VERDICTS[reached(target, medians)]}" for target in row.targets]
    return [
        f"{figures['seconds'] * 1e3:,.0f} ms" if row.in_ms else f"{figures['seconds']:.2f} s",
        ratios.get("seconds", ""),
        f"{figures['pss_bytes'] / 1e6:,.0f}" if "pss_bytes" in figures else "",
        ratios.get("pss_bytes", ""),
        "; ".join(verdicts) if system == "ftray" else "",
    ]


def main() -> int:
    options = make_parser().parse_intermixed_args()
    names = [name for group in options.rows for name in group] or list(ROWS)
    # Otherwise the first system would be the one to read the libraries from disk.
    subprocess.run([sys.executable, "-c", f"import {', '.join(options.libraries)}"], check=True)
    lines = [HEADER]
    failed = False
    for name in names:
        for library in options.libraries:
            medians = measure_row(name, library, options)
            failed |= len(medians) < len(options.systems)
            for system in options.systems:
                lines.append(f"| {' | '.join([name, library, system, *cells(ROWS[name], system, medians)])} |")
    print("\n".join(lines))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
