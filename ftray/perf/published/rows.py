"""What docs/benchmarks.md shows: its sections, their methods and their rows, and the README's summary of them."""

from __future__ import annotations

from dataclasses import dataclass

from ftray.perf.memory.rows import QUERIES
from ftray.perf.micro.definitions import BENCHMARKS

SPOT_LIMIT_S = 100
STORE_BYTES = 400_000_000
MICROBENCHMARKS = {each.name: each for each in BENCHMARKS}


@dataclass(frozen=True)
class Row:
    name: str
    """As the harness of its section knows it."""
    title: str
    unit: str = "s"
    more_is_better: bool = False
    rival: str = "multiprocessing"
    """Only for everyday programs. The other harnesses know their alternatives."""


@dataclass(frozen=True)
class Section:
    name: str
    title: str
    method: str
    rows: tuple[Row, ...]
    whole_programs: bool = True


def _microbenchmarks(names: str) -> tuple[Row, ...]:
    chosen = [MICROBENCHMARKS[name] for name in names.split()]
    return tuple(Row(each.name, each.title, each.unit, each.more_is_better) for each in chosen)


EVERYDAY = Section(
    "everyday",
    "Everyday programs on one machine",
    "These programs run on a forked `multiprocessing` pool or joblib's default backend, and on ftray's replacements "
    "for them. The time includes the start of the pool and its workers' imports. It leaves out `ftray.init()`, which "
    "a script pays once and the alternatives do not need.",
    (
        Row("map_integers", "`Pool.map`, a million integers"),
        Row("imap_integers", "`Pool.imap`, 20,000 integers"),
        Row("imap_records", "`Pool.imap`, 150 lists of 5,000 dicts"),
        Row("map_frames", "`Pool.map`, 60 pandas frames"),
        Row("map_images", "`Pool.map`, 600 images of 0.8 MB"),
        Row("grid_search", "scikit-learn's grid search", rival="joblib"),
        Row("short_loops", "30 short `Parallel` loops", rival="joblib"),
        Row("queue_items", "10,000 items through a `Queue`"),
        Row("shared_table", "200 lookups in a large shared dict"),
    ),
)
DASK = Section(
    "dask",
    "Dask's arrays and frames",
    "The same Dask program runs on ftray, with an object store of 400 MB, and on Dask's own cluster, with two worker "
    "processes. The frames have 17 million rows. The queries are derived from TPC-H, at scale 1. The time leaves out "
    "start-up and imports. The ratios depend on the data and the number of partitions.",
    (
        Row("halves", "halves of a 3.2 GB array, compared"),
        Row("rechunk", "rechunk of a 1.2 GB array"),
        Row("groupby", "groupby, 40 partitions"),
        Row("shuffle", "shuffle, 40 partitions"),
        Row("series_shuffle", "shuffle of time series, 200 partitions"),
        Row("join", "join, 40 partitions"),
        Row("series_join", "join of time series, 200 partitions"),
        *(Row(f"q{number}", f"query {number}") for number in QUERIES),
    ),
)
SORTS = Section(
    "sorts",
    "Sorting more than the store holds",
    "Tasks cut blocks of random keys into ranges, and other tasks sort each range. The object store has 400 MB, so "
    "both systems spill to disk. Such times vary by a third between runs.",
    (Row("sort-40", "2 GB in 40 by 40 pieces"), Row("sort-300", "2 GB in 300 by 300 pieces")),
)
SPOT = Section(
    "spot",
    "Programs that keep losing nodes",
    "Every 6 to 10 s, one, two or all four worker nodes are killed without notice, and replaced. Each system gets the "
    f"same kills. A program needs 30 s undisturbed, and counts as unfinished after {SPOT_LIMIT_S} s. Its tasks sleep "
    "instead of computing. On Ray they save their progress in the head's key-value store, and on Dask in the "
    "scheduler. Ray's replacements start slowly on two cores, which counts against it here.",
    (Row("iterative", "100 dependent rounds"), Row("progress", "four tasks that save their progress")),
)
RECOVERY = Section(
    "recovery",
    "Time to recover",
    "The time runs from the fault to the next answer. A killed process is noticed at once, because its connections "
    "close. A machine that loses power or freezes is noticed only by its silence, which takes longer. The leader is "
    "the leading one of three heads. Recovery is several times slower when all CPUs are busy.",
    _microbenchmarks("retry restart nodes-lost durable-failover gcs-failover gcs-frozen machines-retry"),
    whole_programs=False,
)
OPERATIONS = Section(
    "operations",
    "Single operations",
    "These rows show the runtime's own cost, after a warm-up. Their tasks do nothing, so a program whose tasks compute "
    "gains far less. `ftray microbenchmark --list` names many more.",
    _microbenchmarks(
        "init tasks-sync tasks-1000 calls-sync calls-1000 durable-sync checkpoint-1000 actors-20 put-100mb get-80mb "
        "machines-transfer"
    ),
    whole_programs=False,
)
SECTIONS = (EVERYDAY, DASK, SORTS, SPOT, RECOVERY, OPERATIONS)

HEADLINES = (
    ("everyday programs with pools and queues", EVERYDAY.rows, ("multiprocessing", "joblib")),
    ("Dask's arrays and frames", DASK.rows, ("dask",)),
    ("sorting 2 GB with a store of 400 MB", SORTS.rows, ("ray",)),
    ("recovering from a killed worker or actor", _microbenchmarks("retry restart"), ("ray",)),
    ("empty tasks and actor calls", _microbenchmarks("tasks-sync tasks-1000 calls-sync calls-1000"), ("ray",)),
)
"""The README's table: a kind of work, all rows of that kind, and the systems to compare with."""
