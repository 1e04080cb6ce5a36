"""The demo's command line: computes the result in one process, then runs the same job while killing processes.

Role: shell. The demo starts its own cluster of three heads and three nodes, regardless of FTRAY_ADDRESS, so it kills
only processes that it started. The single-process run comes first, so that the two do not interfere. It also determines
how many files this machine can count within the demo's time limit; the job uses the same files.
"""

from __future__ import annotations

import json
import logging
import math
import os
import platform
import random
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import click
from rich.console import Console

import ftray
from ftray.chaos.demo import job
from ftray.chaos.demo.counting import Counts, chunks, differences
from ftray.chaos.demo.driver import Driver, Order
from ftray.chaos.demo.killer import DRIVER, Killer, victims
from ftray.chaos.demo.nodes import NodeKiller
from ftray.chaos.demo.report import NEXT_STEP, TERMS, Display, Outcome, killed_line, recovery_line, tables
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import Cluster
from ftray.raylet.session.machine import usable_cpus

TASKS_PER_KILL = 8
"""Chosen so that the smallest job loses each kind of victim, and the largest has thirty kills."""
CHUNK_BYTES = 300_000
PLAIN_S = 15.0
"""Time limit of the single-process run. A fast machine finishes all files much sooner."""
WATCH_PERIOD_S = 0.005
FILES_MIN = 50
TOP_ROWS = 12
HEADS = NODES = 3
KILLS_MIN = 4
"""One of each kind of victim."""
NO_KILL_S = 30.0
"""The job is no longer extended if no kill has happened for this long."""
STORE_BYTES = 256 << 20
INTERRUPTED = 130
"""The shell's conventional exit code after Ctrl-C."""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--kills", type=click.IntRange(0), help="Number of kills.  [default: one for every 8 tasks]")
@click.option("--no-chaos", is_flag=True, help="Kill nothing: the same as --kills 0.")
@click.option("--seed", type=int, help="Seed for kill times and victims.  [default: random]")
@click.option("--cpus", type=click.IntRange(1), help="Number of parallel tasks.  [default: the CPUs of this process]")
@click.option(
    "--files", "file_count", type=click.IntRange(1), help="Limit the number of files.  [default: all, if quick]"
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object and nothing else.")
def main(
    kills: int | None, no_chaos: bool, seed: int | None, cpus: int | None, file_count: int | None, as_json: bool
) -> None:
    """Count words and identifiers in Python's standard library, on processes that are killed meanwhile.

    The same is computed in one plain process before, and compared.

    \b
    Exit codes:
      0    the results are the same
      1    they differ; what differs is shown
      2    the command line is wrong
      130  interrupted by Ctrl-C
    """
    console = Console()
    display = Display(console, quiet=as_json)
    try:
        outcome = run(
            display,
            kills=0 if no_chaos else kills,
            seed=random.SystemRandom().randrange(1 << 32) if seed is None else seed,
            cpus=cpus or usable_cpus(),
            file_count=file_count,
        )
    except KeyboardInterrupt:
        display.stop()
        click.echo("interrupted", err=True)
        sys.exit(INTERRUPTED)
    finally:
        display.stop()
    if as_json:
        click.echo(json.dumps(outcome.as_json(TOP_ROWS)))
    else:
        for table in tables(outcome, TOP_ROWS):
            console.print(table)
        show_verdict(console, outcome)
    sys.exit(1 if outcome.differences else 0)


def show_verdict(console: Console, outcome: Outcome) -> None:
    """Prints whether the results match, and any differences."""
    if not outcome.differences:
        console.print("[bold green]The results are the same[/], word for word.")
        console.print(NEXT_STEP, highlight=False, soft_wrap=True)
        return
    console.print("[bold red]The results differ:[/]")
    for line in outcome.differences:
        console.print(f"  {line}", markup=False)
    console.print(f"Please report this, with the seed {outcome.seed}.")


def run(display: Display, kills: int | None, seed: int, cpus: int, file_count: int | None) -> Outcome:
    """Runs the whole demo except the final report. Raises FtrayError, KeyboardInterrupt."""
    files = library_files(file_count)
    display.echo(
        f"Words and identifiers in the standard library of Python {platform.python_version()}, in one process:"
    )
    started = time.perf_counter()
    expected = count_plainly(display, [path for path, _ in files], PLAIN_S if file_count is None else math.inf)
    check_s = time.perf_counter() - started
    files = files[: expected.files]
    size_bytes = sum(size for _, size in files)
    groups = chunks(files, max(1, min(CHUNK_BYTES, size_bytes // 20)))
    tasks = job.tasks_in(len(groups))
    plan = victims(max(KILLS_MIN, tasks // TASKS_PER_KILL) if kills is None else kills)
    display.echo(
        f"The same in {len(files):,} files ({size_bytes / 1e6:.1f} MB), on {NODES} nodes, {kills_text(len(plan))} "
        f"(seed {seed})."
    )
    display.echo(TERMS)
    started = time.perf_counter()
    with Cluster(heads=HEADS, nodes=NODES, num_cpus=-(-cpus // NODES), object_store_bytes=STORE_BYTES) as cluster:
        cluster.connect()
        logging.getLogger("ftray.worker").setLevel(logging.ERROR)  # the demo reports its node kills itself
        outcome = Outcome(
            cpus=cpus,
            seed=seed,
            files=len(files),
            size_bytes=size_bytes,
            tasks=tasks,
            start_s=time.perf_counter() - started,
            check_s=check_s,
        )
        (home,) = [node for node in cluster.nodes if node.node_id == ftray.get_runtime_context().get_node_id()]
        context = FaultContext(cluster, home, random.Random(seed), traced=True)
        with closing(context.gcs_probe):
            run_job(display, outcome, plan, groups, context)
    for result in outcome.results:
        outcome.differences = outcome.differences or differences(result, expected)
    return outcome


def kills_text(kills: int) -> str:
    """Returns the announcement of the planned kills."""
    return f"while the driver and {kills} other processes are killed" if kills else "undisturbed"


def run_job(
    display: Display, outcome: Outcome, plan: Sequence[str], groups: Sequence[Sequence[str]], context: FaultContext
) -> None:
    """Runs the job with the killer, and fills in the outcome."""
    cluster = context.cluster
    reader = context.trace
    history = context.history
    nodes = NodeKiller(context, lambda kill: display.echo(recovery_line(kill)))
    driver = Driver(
        Order(context.home.session_dir, os.path.join(cluster.session_root, "checkpoints"), groups, reader.path),
        cluster.environ,
        history,
        kill_at=outcome.tasks // 2 if plan else None,
        on_kill=lambda kill: display.echo(killed_line(kill, 0)),
        on_recovery=lambda kill: display.echo(recovery_line(kill)),
    )
    killer = Killer(
        plan=plan,
        tasks=outcome.tasks,
        rng=context.rng,
        history=history,
        workers=lambda: [row for _, row in context.workers()],
        on_kill=lambda kill: display.echo(killed_line(kill, len(killer.kills))),
        on_recovery=lambda kill: display.echo(recovery_line(kill)),
        kill_node=nodes,
    )
    outcome.kills = killer.kills

    def watch() -> None:
        reader.read()
        killer.step()
        driver.step()
        display.update(min(outcome.tasks, len(history.ended - {job.GATHERER})))

    lengthened = threading.Event()

    def once_more() -> bool:
        """Whether planned kills remain and are still possible."""
        last_ms = killer.kills[-1].at_ms if killer.kills else started_ms
        possible = not watcher.done() and not context.failed and clock_ms() - last_ms < NO_KILL_S * 1000
        if killer.left and not possible:
            display.echo(f"{killer.left} kills could not be injected")
        elif killer.left and not lengthened.is_set():
            lengthened.set()
            display.echo(f"Counting the same files again: {killer.left} kills remain")
        return killer.left + driver.left > 0 and possible

    display.start("tasks", outcome.tasks)
    started_ms = clock_ms()
    with watching(watch) as watcher:
        outcome.results = driver.run(once_more)
    outcome.job_s = (clock_ms() - started_ms) / 1000
    reader.read()
    killer.look()
    display.update(min(outcome.tasks, len(history.ended - {job.GATHERER})))
    display.stop()
    nodes.wait()
    for why in context.failed:
        display.echo(f"a killed process was not replaced: {why}")
    outcome.driver_kill = driver.kill
    outcome.finished_before = driver.finished_before
    outcome.skipped = driver.skipped
    history.begins.pop(DRIVER, None)
    outcome.attempts = history.attempts()
    outcome.run_again = history.repeated() - history.repeated(job.GATHER_PREFIX) - history.repeated(job.GATHERER)
    outcome.sent_again = history.repeated(job.GATHER_PREFIX)


@contextmanager
def watching(step: Callable[[], None]) -> Iterator[Future[None]]:
    """Calls `step` every `WATCH_PERIOD_S` in a thread, and re-raises its error on exit. The future is done once `step`
    has raised."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(WATCH_PERIOD_S):
            step()

    with ThreadPoolExecutor(1, "demo-watcher") as thread:
        try:
            yield (watcher := thread.submit(repeat))
        finally:
            stop.set()
    watcher.result()


def library_files(count: int | None) -> list[tuple[str, int]]:
    """Returns (path, size) of this interpreter's standard library sources: `count` evenly spaced ones, or all.

    Raises FtrayError if the interpreter has no sources.
    """
    root = Path(sysconfig.get_path("stdlib"))
    others = {"site-packages", "dist-packages"}
    paths = [path for path in sorted(root.rglob("*.py")) if others.isdisjoint(path.relative_to(root).parts)]
    files = [(str(path), path.stat().st_size) for path in paths if path.is_file() and os.access(path, os.R_OK)]
    if not files:
        raise ftray.exceptions.FtrayError(f"this Python has no source of its standard library in {root}")
    if count is not None and count < len(files):
        return [files[index * len(files) // count] for index in range(count)]
    random.Random(0).shuffle(files)  # any prefix is then a representative sample
    return files


def count_plainly(display: Display, paths: Sequence[str], time_s: float) -> Counts:
    """Counts the files in this process, until all are done or `time_s` has passed, but at least `FILES_MIN`."""
    display.start("files", len(paths))
    counts = Counts()
    end = time.perf_counter() + time_s
    for number, path in enumerate(paths, 1):
        if number > FILES_MIN and time.perf_counter() > end:
            break
        with open(path, "rb") as file:
            counts.add_source(file.read())
        display.update(number)
    display.stop()
    return counts
