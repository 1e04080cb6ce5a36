"""Programs in the style of the tutorials of `multiprocessing` and joblib, on those tools and on ftray.

`python -m ftray.perf.everyday.programs REQUEST RESULT` times one. Libraries are imported inside the programs, so that a
worker which loads this module imports only those that its program needs.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ftray.perf.memory.run import check
from ftray.perf.memory.systems import CPUS

import ftray

FORK = multiprocessing.get_context("fork")
"""The standard library's fastest way to start workers."""
INHERITED_TABLE: dict[int, str] = {}


@dataclass
class Run:
    on_ftray: bool
    scale: float
    seconds: float = 0.0

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    @contextmanager
    def timed(self) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self.seconds = time.perf_counter() - started

    def map_in_pool(self, method: str, function: Callable[[Any], Any], items: Iterable[Any]) -> None:
        pools = importlib.import_module("ftray.util.multiprocessing") if self.on_ftray else FORK
        with self.timed(), pools.Pool(CPUS) as pool:
            found = list(getattr(pool, method)(function, items))
        check("the results", found, [function(item) for item in items])

    def joblib_backend(self) -> AbstractContextManager[Any]:
        import joblib

        if self.on_ftray:
            importlib.import_module("ftray.util.joblib").register_ftray()
        return joblib.parallel_config(backend="ftray" if self.on_ftray else "loky", n_jobs=CPUS)


def square(number: int) -> int:
    return number * number


def map_integers(run: Run) -> None:
    run.map_in_pool("map", square, range(run.scaled(1_000_000)))


def imap_integers(run: Run) -> None:
    run.map_in_pool("imap", square, range(run.scaled(20_000)))


def make_records(part: int) -> list[dict[str, Any]]:
    return [{"part": part, "number": number, "name": f"item {number}"} for number in range(5_000)]


def imap_records(run: Run) -> None:
    run.map_in_pool("imap", make_records, range(run.scaled(150)))


def totals_by_group(frame: Any) -> dict[int, int]:
    return frame.groupby("group").amount.sum().to_dict()


def map_frames(run: Run) -> None:
    import numpy as np
    import pandas as pd

    values = np.random.default_rng(0).integers(100, size=(run.scaled(60), 50_000, 2))
    run.map_in_pool("map", totals_by_group, [pd.DataFrame(each, columns=["group", "amount"]) for each in values])


def brightness(image: Any) -> int:
    return int(image.sum())


def map_images(run: Run) -> None:
    import numpy as np

    rng = np.random.default_rng(0)
    images = [rng.integers(256, size=(512, 512, 3), dtype=np.uint8) for _ in range(run.scaled(600))]
    run.map_in_pool("map", brightness, images)


def grid_search(run: Run) -> None:
    from sklearn.datasets import load_digits
    from sklearn.model_selection import GridSearchCV, cross_val_score
    from sklearn.svm import SVC

    images, digits = load_digits(return_X_y=True)
    search = GridSearchCV(SVC(), {"C": [0.5 * (step + 1) for step in range(run.scaled(16))]}, refit=False)
    with run.joblib_backend(), run.timed():
        search.fit(images, digits)
    expected = cross_val_score(SVC(**search.best_params_), images, digits).mean()
    check("the best score", round(search.best_score_, 9), round(expected, 9))


def short_loops(run: Run) -> None:
    from joblib import Parallel, delayed

    loops = run.scaled(30)
    numbers = range(100)
    with run.joblib_backend(), run.timed():
        found = [Parallel()(delayed(square)(number) for number in numbers) for _ in range(loops)]
    check("the squares", found, [[square(number) for number in numbers]] * loops)


def produce(queue: Any, count: int) -> None:
    for number in range(count):
        queue.put(number)


def queue_items(run: Run) -> None:
    count = run.scaled(10_000)
    queues = importlib.import_module("ftray.util.queue") if run.on_ftray else FORK
    with run.timed():
        queue = queues.Queue(100)
        if run.on_ftray:
            ftray.remote(produce).remote(queue, count)
        else:
            FORK.Process(target=produce, args=(queue, count)).start()
        found = [queue.get() for _ in range(count)]
    check("the items", found, list(range(count)))


def look_up(key: int, table: dict[int, str] = INHERITED_TABLE) -> str:
    return table[key]


def shared_table(run: Run) -> None:
    """Forked workers inherit the table, whereas each task unpickles it."""
    INHERITED_TABLE.update({number: f"item {number}" for number in range(run.scaled(300_000))})
    keys = range(run.scaled(200))
    if not run.on_ftray:
        run.map_in_pool("map", look_up, keys)
        return
    with run.timed():
        table = ftray.put(INHERITED_TABLE)
        task = ftray.remote(look_up)
        found = ftray.get([task.remote(key, table) for key in keys])
    check("the entries", found, [look_up(key) for key in keys])


def measure(request: dict[str, Any], result: Path) -> None:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CPUS])
    run = Run(request["on_ftray"], request["scale"])
    if run.on_ftray:
        ftray.init(num_cpus=CPUS)
    globals()[request["program"]](run)
    result.write_text(json.dumps({"seconds": run.seconds}))


if __name__ == "__main__":
    from ftray.perf.everyday import programs as everyday  # Its functions are then pickled by reference.

    from ftray.perf.processes import keep

    sys.exit(keep(lambda: everyday.measure(json.loads(sys.argv[1]), Path(sys.argv[2]))))
