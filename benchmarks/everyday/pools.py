"""Programs in the style of the tutorials of `multiprocessing`."""

from __future__ import annotations

import importlib
import json
from collections import Counter
from random import Random
from typing import TYPE_CHECKING, Any

import ftray
from benchmarks.checks import check

if TYPE_CHECKING:
    from benchmarks.everyday.run import Run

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


def darts_in_circle(seed: int, darts: int) -> int:
    draw = Random(seed).random
    return sum(draw() ** 2 + draw() ** 2 < 1 for _ in range(darts))


def starmap_darts(run: Run) -> None:
    rounds = [(seed, 100_000) for seed in range(run.scaled(40))]
    with run.timed(), run.pool() as pool:
        hits = pool.starmap(darts_in_circle, rounds)
    check("the last round", hits[-1], darts_in_circle(*rounds[-1]))
    check("whether pi is near", abs(4 * sum(hits) / (100_000 * len(rounds)) - 3.14) < 0.02, True)


def count_words(text: str) -> Counter[str]:
    return Counter(text.lower().split())


def unordered_words(run: Run) -> None:
    text = " ".join(f"Word{number % 200}" for number in range(10_000))
    count = run.scaled(400)
    total: Counter[str] = Counter()
    with run.timed(), run.pool() as pool:
        for words in pool.imap_unordered(count_words, (text for _ in range(count))):
            total.update(words)
    check("the counts", total, {f"word{number}": 50 * count for number in range(200)})


def imap_lines(run: Run) -> None:
    lines = [json.dumps({"user": number, "path": f"/page/{number % 50}"}) for number in range(run.scaled(15_000))]
    run.map_in_pool("imap", json.loads, lines)


def async_calls(run: Run) -> None:
    numbers = range(run.scaled(10_000))
    with run.timed(), run.pool() as pool:
        results = [pool.apply_async(square, (number,)) for number in numbers]
        found = [result.get() for result in results]
    check("the squares", found, [square(number) for number in numbers])


def mutate(gene: int) -> int:
    return gene * 3 % 1_009


def map_generations(run: Run) -> None:
    generations = run.scaled(500)
    genes = list(range(50))
    with run.timed(), run.pool() as pool:
        for _ in range(generations):
            genes = pool.map(mutate, genes)
    check("the genes", genes, [gene * 3**generations % 1_009 for gene in range(50)])


def scale_signal(signal: Any) -> Any:
    return signal * 0.5


def imap_signals(run: Run) -> None:
    import numpy as np

    levels = range(run.scaled(40))
    signals = [np.full(500_000, float(level)) for level in levels]
    with run.timed(), run.pool() as pool:
        found = [scaled.mean() for scaled in pool.imap(scale_signal, signals)]
    check("the means", found, [level / 2 for level in levels])


def produce(queue: Any, count: int) -> None:
    for number in range(count):
        queue.put(number)


def queue_items(run: Run) -> None:
    count = run.scaled(10_000)
    queues: Any = importlib.import_module("ftray.util.queue") if run.on_ftray else run.fork
    with run.timed():
        queue = queues.Queue(100)
        if run.on_ftray:
            ftray.remote(produce).remote(queue, count)
        else:
            run.fork.Process(target=produce, args=(queue, count)).start()
        found = [queue.get() for _ in range(count)]
    check("the items", found, list(range(count)))


def look_up(key: int, table: dict[int, str] = INHERITED_TABLE) -> str:
    return table[key]


def shared_table(run: Run) -> None:
    """Forked workers inherit the table, whereas each of ftray's workers unpickles it once."""
    INHERITED_TABLE.update({number: f"item {number}" for number in range(run.scaled(300_000))})
    keys = range(run.scaled(200))
    if not run.on_ftray:
        run.map_in_pool("map", look_up, keys)
        return
    with run.timed():
        table = ftray.put(INHERITED_TABLE, cached=True)
        task = ftray.remote(look_up)
        found = ftray.get([task.remote(key, table) for key in keys])
    check("the entries", found, [look_up(key) for key in keys])
