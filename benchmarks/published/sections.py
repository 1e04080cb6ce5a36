"""The sections of docs/benchmarks.md, with their methods and their rows, and the README's summary of them.

Role: pure data. The rows are those of other suites. They all run in one environment, so one Ray is behind all figures.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.envelope import rows as envelope
from benchmarks.everyday import rows as everyday
from benchmarks.graphs import rows as graphs
from benchmarks.memory import rows as memory
from benchmarks.micro import rows as micro
from benchmarks.rows import BEST, COMPARISONS, Row
from benchmarks.spot import rows as spot

TIMEOUT_MAX_S = 300
HEADLINE_RUNS = 3
WHOLE = "The time includes the imports and the start of the system, and ends with the result."


@dataclass(frozen=True, slots=True)
class Section:
    name: str
    title: str
    method: str
    rows: Sequence[Row]
    whole_programs: bool = True
    means: Sequence[str] = ()
    """The systems against which the page gives a geometric mean. `BEST` stands for each row's best alternative."""


def _named(rows: Sequence[Row], names: str) -> list[Row]:
    by_name = {row.name: row for row in rows}
    return [by_name[name] for name in names.split()]


def _grouped(rows: Sequence[Row], *groups: str) -> list[Row]:
    return [row for row in rows if row.group in groups]


def _whole(rows: Sequence[Row]) -> list[Row]:
    return [replace(row, settings={**row.settings, "whole": True}, repeats=HEADLINE_RUNS) for row in rows]


EVERYDAY = Section(
    "everyday",
    "Everyday scripts on one machine",
    "Each row is a whole script with two workers, timed from the start of its process to the exit. On ftray it differs "
    "from the original only in its import, or in the name of joblib's backend; the queue's producer is a task. The "
    "other tools do the same work in their own natural way, with their default start method. All must print the same "
    "checksum. The mean leaves out the queue, and the ten numbers, which show the cost of the start alone.",
    [row for row in everyday.ROWS if row.name != "taken_queue"],
    means=(BEST,),
)
DASK = Section(
    "dask",
    "Dask's arrays and frames",
    "The same Dask program runs on ftray, with an object store of 400 MB, and on Dask's own cluster, with two worker "
    "processes. The frames have 17 million rows. The queries are derived from TPC-H, at scale 1. The time leaves out "
    "start-up and imports. The ratios depend on the data and the number of partitions.",
    _grouped(memory.ROWS, "collections", "tpch"),
)
GRAPHS = Section(
    "graphs",
    "Dask graphs of many small steps, and xarray",
    "The same program runs on ftray, on Dask's own cluster and on Frisky, a closed scheduler for Dask that is written "
    "in Rust. Each has two worker processes with one thread, and all must give the same checksum. The time leaves out "
    "start-up and imports. It includes building and optimising the graph, which is Dask's own work on every system.",
    graphs.ROWS,
    means=("frisky", "dask"),
)
SORTS = Section(
    "sorts",
    "Sorting more than the store holds",
    "Tasks cut blocks of random keys into ranges, and other tasks sort each range. The object store has 400 MB, so "
    f"both systems spill to disk. {WHOLE}",
    _whole(_grouped(memory.ROWS, "sorts")),
)
SPOT = Section(
    "spot",
    "Programs that keep losing nodes",
    "Every 6 to 10 s, one, two or all four worker nodes are killed without notice, and replaced. Each system gets the "
    f"same kills. A program needs 30 s undisturbed, and counts as unfinished after {spot.LIMIT_S} s. Its tasks sleep "
    "instead of computing. On Ray they save their progress in the head's key-value store, and on Dask in the "
    "scheduler. Ray's replacements start slowly on two cores, which counts against it here.",
    _named(spot.ROWS, "iterative progress"),
)
RECOVERY = Section(
    "recovery",
    "Time to recover",
    "The time runs from the fault to the next answer. A killed process is noticed at once, because its connections "
    "close. A machine that loses power or freezes is noticed only by its silence, which takes longer. The leader is "
    "the leading one of three heads. Recovery is several times slower when all CPUs are busy.",
    _named(micro.ROWS, "retry restart nodes-lost durable-failover gcs-failover gcs-frozen machines-retry"),
    whole_programs=False,
)
OPERATIONS = Section(
    "operations",
    "Single operations",
    "These rows show the runtime's own cost, after a warm-up. Their tasks do nothing, so a program whose tasks compute "
    "gains far less. `make bench BENCH=--list` names many more.",
    _named(
        micro.ROWS,
        "init tasks-sync tasks-1000 calls-sync calls-1000 durable-sync checkpoint-1000 actors-20 put-100mb get-80mb "
        "machines-transfer",
    ),
    whole_programs=False,
)
ENVELOPE = Section(
    "envelope",
    "The limits of one node, and the shortest efficient task",
    "The first five rows are the shapes of Ray's scalability envelope, timed from the first object or task to the last "
    "value. Ray's own test queues a million tasks, and stores a larger object. The last row is Task Bench's "
    "minimum effective task granularity (METG): the time of a step at which a stencil of dependent tasks, with a "
    "column for each CPU, uses half of the CPUs' time. The driver shares those CPUs. The rows with arrays mostly "
    "time the kernel, which provides fresh memory to every system alike.",
    [row for row in envelope.ROWS if row.default],
    whole_programs=False,
)
SECTIONS = (EVERYDAY, DASK, GRAPHS, SORTS, SPOT, RECOVERY, OPERATIONS, ENVELOPE)


@dataclass(frozen=True, slots=True)
class Headline:
    """A line of the README's table. Its rows are whole programs."""

    title: str
    rows: Sequence[Row]
    """All rows of this kind of work."""
    systems: Sequence[str]
    """The alternatives, of which each row's best counts."""


HEADLINES = (
    Headline(
        "scripts with pools and queues", EVERYDAY.rows, ("multiprocessing", "concurrent.futures", "joblib", "mpire")
    ),
    Headline("sorting 2 GB with a store of 400 MB", SORTS.rows, ("ray",)),
)
"""Rows that leave out the start have no line: their ratios do not tell how long a program takes."""


def _as_published(row: Row, section: Section) -> Row:
    return replace(
        row,
        systems=[replace(system, environment=COMPARISONS) for system in row.systems],
        group=section.name,
        timeout_s=min(row.timeout_s, TIMEOUT_MAX_S),
    )


ROWS = tuple(_as_published(row, section) for section in SECTIONS for row in section.rows)
"""The rows of the selection `published`. Their names are the keys of docs/benchmarks.json."""
