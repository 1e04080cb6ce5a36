"""Programs in the style of the tutorials of `multiprocessing` and joblib, on those tools and on ftray.

Each program takes a `Run`, times its work with it, and checks its result. Libraries are imported inside the programs,
so that a worker which loads this module imports only those that its program needs.
"""

from __future__ import annotations

import importlib
from typing import Any

import ftray
from ftray.perf.checks import check
from ftray.perf.everyday.run import FORK, Run

INHERITED_TABLE: dict[int, str] = {}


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


def totals_by_group(frame: Any) -> Any:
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
    queues: Any = importlib.import_module("ftray.util.queue") if run.on_ftray else FORK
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
