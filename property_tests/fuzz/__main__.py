"""`python -m property_tests.fuzz [NAME ...]`: fuzzes our parsers with atheris, and says what it finds.

Role: shell. Each target runs in a process of its own, which ends when it has found something, or when its time is over.
Found is what raises, what takes longer than an input may, and what takes memory out of proportion to its input. Inputs
that reached something new are kept in `build/fuzz`, and the next run goes on from there. What fails is written there as
well, and tried again with `--input FILE`.
"""

from __future__ import annotations

import argparse
import re
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

KEPT = Path(__file__).resolve().parents[2] / "build" / "fuzz"
INPUT_S = 10
"""How long one input may take."""
INPUT_BYTES_MAX = 4096
INPUT_MB_MAX = 32
"""By how much one input may raise the most memory that the process has had."""
FOUND = re.compile(r"^ === Uncaught|^==\d+==|^Traceback", re.MULTILINE)
"""Where the report of a failure begins in what atheris prints."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m property_tests.fuzz", description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="which parsers; all without any")
    parser.add_argument("--seconds", type=int, default=60, help="how long each is fuzzed [60]")
    parser.add_argument("--memory-mb", type=int, default=1024, help="how much a process may have [1024]")
    parser.add_argument("--input", type=Path, help="only this input, for one parser")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.seconds < 1 or asked.memory_mb < 128:
        parser.error("--seconds is at least 1, and --memory-mb at least 128")
    if asked.input and not asked.input.is_file():
        parser.error(f"there is no file {str(asked.input)!r}")
    if asked.child:
        fuzz(asked.names[0], asked.seconds, asked.memory_mb, asked.input)
    from property_tests.fuzz.targets import TARGETS

    unknown = [name for name in asked.names if name not in TARGETS]
    if unknown:
        parser.error(f"there is no parser {unknown[0]!r}: there are {', '.join(TARGETS)}")
    if asked.input and len(asked.names) != 1:
        parser.error("--input needs the NAME of one parser")
    KEPT.mkdir(parents=True, exist_ok=True)
    options = ["--seconds", str(asked.seconds), "--memory-mb", str(asked.memory_mb)]
    options += ["--input", str(asked.input)] if asked.input else []
    failed = [name for name in asked.names or TARGETS if not passes(name, options)]
    print(f"failed: {', '.join(failed)}" if failed else "nothing was found")
    return 1 if failed else 0


def passes(name: str, options: list[str]) -> bool:
    """Runs one target, and prints a line, or what was found and where it lies."""
    print(f"{name:<16}", end="", flush=True)
    log = KEPT / f"{name}.log"
    with log.open("wb") as file:
        code = subprocess.call(
            [sys.executable, "-m", __package__, "--child", name, *options], stdout=file, stderr=subprocess.STDOUT
        )
    said = log.read_text("utf-8", "replace")
    if code == 0:
        runs = re.search(r"^stat::number_of_executed_units: (\d+)", said, re.MULTILINE)
        print(f"{int(runs[1]):>10,} inputs" if runs else "passes")
        return True
    begin = FOUND.search(said)
    print(f"failed ({log})", said[begin.start() if begin else -2000 :].rstrip(), sep="\n")
    written = re.search(r"Test unit written to (.+)", said)
    if written:
        print(f"Again: make fuzz FUZZ_ARGS='{name} --input {Path(written[1]).relative_to(KEPT.parents[2])}'")
    return False


def fuzz(name: str, seconds: int, memory_mb: int, one: Path | None) -> None:
    """Does not return."""
    try:
        import atheris  # type: ignore[import-untyped]  # only this needs it
    except ImportError:
        sys.exit("atheris is missing: `make fuzz` installs it")
    with atheris.instrument_imports(include=["ftray", "chaos"], enable_loader_override=False):
        from property_tests.fuzz.targets import TARGETS

    target = TARGETS[name]
    corpus = KEPT / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    inputs = [str(one)] if one else [f"-max_total_time={seconds}", str(corpus)]
    # What is announced and not touched counts here alone; it then ends in a MemoryError.
    resource.setrlimit(resource.RLIMIT_AS, (memory_mb << 20, memory_mb << 20))
    atheris.Setup(
        [
            sys.argv[0], f"-rss_limit_mb={memory_mb}", f"-timeout={INPUT_S}", f"-max_len={INPUT_BYTES_MAX}",
            f"-artifact_prefix={KEPT}/{name}-", "-print_final_stats=1", "-verbosity=1", *inputs,
        ],
        in_proportion(target.run),
    )  # fmt: skip
    atheris.Fuzz()


def in_proportion(run: Callable[[bytes], None]) -> Callable[[bytes], None]:
    """The target, which now raises MemoryError too if an input takes far more memory than all before it."""
    peak_kb = 0

    def measured(data: bytes) -> None:
        nonlocal peak_kb
        run(data)
        before, peak_kb = peak_kb, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        if before and peak_kb - before > INPUT_MB_MAX << 10:
            raise MemoryError(f"{len(data)} bytes took {(peak_kb - before) >> 10} MB")

    return measured


if __name__ == "__main__":
    sys.exit(main())
