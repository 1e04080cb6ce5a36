"""`make benchmarks`: measures ftray beside its alternatives, and writes docs/benchmarks.md, its chart and its data.

It also writes the README's table. Run it on an idle machine. The results so far are saved after each row.
A trial, which is a run of some rows or at another scale, leaves the manual alone. So does a run in which a system
failed: it exits with 1, and --resume then repeats only the rows that failed or are missing.
"""

from __future__ import annotations

import argparse
import sys
import time
from importlib import metadata
from pathlib import Path

import msgspec

from ftray import VERSION
from ftray.perf.environment import facts
from ftray.perf.memory.__main__ import positive
from ftray.perf.memory.launch import CHECKOUT
from ftray.perf.published.chart import chart
from ftray.perf.published.measuring import HARNESSES
from ftray.perf.published.page import page, readme_with
from ftray.perf.published.results import Results
from ftray.perf.published.rows import SECTIONS

ORIGIN = "All figures on this page come from one run of `make benchmarks`, on [one machine](#method)."
PACKAGES = ("ray", "dask", "joblib", "numpy", "pandas", "scikit-learn")


def make_parser() -> argparse.ArgumentParser:
    lines = [f"  {section.name}: {' '.join(row.name for row in section.rows)}" for section in SECTIONS]
    epilog = "\n".join(["sections and their rows:", *lines])
    parser = argparse.ArgumentParser(
        "make benchmarks", description=__doc__, epilog=epilog, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="a section or a row (default: all)")
    add("--scale", type=positive, default=1.0, help="multiplies the data and the rounds (default: 1)")
    add("--out", type=Path, default=CHECKOUT / "build" / "benchmarks", help="for results (default: build/benchmarks)")
    add("--resume", action="store_true", help="continue the last run, on the same machine and code")
    add("--publish", type=Path, metavar="FILE", help="measure nothing, and write the manual's files from these results")
    return parser


def setup(scale: float) -> dict[str, str]:
    found = facts({})
    about = {name: found[name] for name in ("date", "processor", "memory", "kernel", "python")} | {"ftray": VERSION}
    installed = {each.name: each.version for each in metadata.distributions()}
    about |= {name: installed[name] for name in PACKAGES if name in installed}
    return about if scale == 1 else {**about, "scale": f"{scale:g}"}


def read(path: Path) -> Results:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Results)
    except (OSError, msgspec.DecodeError) as error:
        raise SystemExit(f"cannot read the results in {path}: {error}") from None


def write(results: Results, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "benchmarks.json").write_bytes(msgspec.json.format(msgspec.json.encode(results)) + b"\n")
    (folder / "benchmarks.md").write_text(page(results), encoding="utf-8")
    (folder / "benchmarks.svg").write_text(chart(results), encoding="utf-8")


def publish(results: Results) -> None:
    if "scale" in results.about:
        raise SystemExit("these results have another scale than the page describes: measure without --scale")
    write(results, CHECKOUT / "docs")
    readme = CHECKOUT / "README.md"
    readme.write_text(readme_with(results, readme.read_text("utf-8")), encoding="utf-8")


def resumed(earlier: Results, about: dict[str, str]) -> Results:
    if earlier.about != {**about, "date": earlier.about.get("date")}:
        raise SystemExit("the last run had another machine, other versions or another scale: start without --resume")
    rows = {name: outcomes for name, outcomes in earlier.rows.items() if "failed" not in outcomes.values()}
    return Results(ORIGIN, earlier.about, rows)


def main() -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args()
    if options.publish:
        publish(read(options.publish))
        return 0
    names = set(options.names)
    folder = options.out.resolve()
    plan = [(section, row) for section in SECTIONS for row in section.rows]
    if unknown := names - {each.name for pair in plan for each in pair}:
        parser.error(f"no section or row is named {min(unknown)}: --help lists them")

    about = setup(options.scale)
    began = time.monotonic()
    results = resumed(read(folder / "benchmarks.json"), about) if options.resume else Results(ORIGIN, about, {})
    for section, row in plan:
        if row.name not in results.rows and (not names or names & {section.name, row.name}):
            print(f"{time.monotonic() - began:5.0f} s  {row.name}", file=sys.stderr)
            if outcomes := HARNESSES[section.name](row, options.scale, folder):
                results.rows[row.name] = outcomes
            write(results, folder)
    print(f"The results are in {folder}.", file=sys.stderr)
    if failed := [name for name, outcomes in results.rows.items() if "failed" in outcomes.values()]:
        raise SystemExit(f"A system failed in: {', '.join(failed)}. --resume repeats these; --publish accepts them.")
    if not names and options.scale == 1:
        publish(results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
