"""Programs of objects: many, large, nested, awaited, spilled and lost ones."""

from __future__ import annotations

import math
import time
from typing import Any

import numpy as np

import ftray
from benchmarks.checks import check
from benchmarks.growth.meter import Run
from benchmarks.growth.tasks import remote_add, remote_echo
from ftray.util import as_completed

PIECE_BYTES = 22_000
"""The size of a piece when 2 GB are cut 300 by 300."""
BLOCK_BYTES = 5_000_000
SLOW_S = 0.01
WINDOW = 3


def remote_load(size_bytes: int, **options: Any) -> Any:
    return ftray.remote(num_cpus=1, **options)(lambda number: np.full(size_bytes // 8, number))


def puts(run: Run, size: int, size_bytes: int) -> None:
    with run.measured():
        refs = [ftray.put(np.full(size_bytes // 8, i)) for i in range(size)]
        firsts = [ftray.get(ref)[0] for ref in refs]
        del refs
    check("values", firsts, list(range(size)))


def large_array(run: Run, size: int) -> None:
    array = np.arange(size // 8)
    with run.measured():
        last = ftray.get(remote_echo().remote(array))[-1]
    check("the last item", last, array[-1])


def records(run: Run, size: int) -> None:
    rows = [{"id": i, "name": f"row {i}", "point": np.full(3, i)} for i in range(size)]
    with run.measured():
        echoed = ftray.get(remote_echo().remote(rows))
    check("the last row", echoed[-1]["point"][0], size - 1)


def arguments(run: Run, size: int) -> None:
    load = remote_load(80_000)
    add_firsts: Any = ftray.remote(lambda *blocks: sum(block[0] for block in blocks))
    with run.measured():
        total = ftray.get(add_firsts.remote(*[load.remote(i) for i in range(size)]))
    check("total", total, sum(range(size)))


def borrowed(run: Run, size: int) -> None:
    """A task gets a list of references, and reads them."""
    echo = remote_echo()
    read: Any = ftray.remote(lambda refs: sum(ftray.get(refs)))
    with run.measured():
        total = ftray.get(read.remote([echo.remote(1) for _ in range(size)]))
    check("total", total, size)


def shared(run: Run, size: int) -> None:
    """All tasks borrow one object."""
    read: Any = ftray.remote(lambda refs: ftray.get(refs[0])[0])
    table = ftray.put(np.ones(100_000))
    with run.measured():
        total = sum(ftray.get([read.remote([table]) for _ in range(size)]))
    check("total", total, size)


def linked(run: Run, size: int) -> None:
    """Each object contains the reference of the one before."""
    with run.measured():
        link: Any = None
        for _ in range(size):
            link = ftray.put([link])
        length = 0
        while link is not None:
            (link,) = ftray.get(link)
            length += 1
    check("length", length, size)


def wait_loop(run: Run, size: int, only_copies: bool = False) -> None:
    """`wait` returns a new list, so the loop cannot cost less than `only_copies`."""
    echo = remote_echo()
    refs = [echo.remote(i) for i in range(size)]
    ftray.get(refs)
    count = 0
    with run.measured():
        while refs:
            ready, refs = (refs[:1], refs[1:]) if only_copies else ftray.wait(refs)
            count += len(ready)
    check("count", count, size)


def completed(run: Run, size: int) -> None:
    echo = remote_echo()
    with run.measured():
        values: list[Any] = list(as_completed([echo.remote(i) for i in range(size)]))
    check("values", sorted(values), list(range(size)))


def shuffle(run: Run, size: int) -> None:
    """`size` is the number of pieces."""
    side = max(2, math.isqrt(size))
    remote: Any = ftray.remote(num_returns=side)
    cut = remote(lambda: [np.ones(PIECE_BYTES // 8) for _ in range(side)])
    merge: Any = ftray.remote(lambda *pieces: np.concatenate(pieces).sum())
    with run.measured():
        pieces = [cut.remote() for _ in range(side)]
        refs = [merge.remote(*column) for column in zip(*pieces)]
        del pieces
        total = sum(ftray.get(refs))
    check("total", total, side * side * (PIECE_BYTES // 8))


def updates(run: Run, size: int, window: bool = False) -> None:
    """`w = update(w, load())`, where the update is the slower step."""

    def add_slowly(total: int, block: np.ndarray) -> int:
        time.sleep(SLOW_S)
        return total + int(block[0])

    load = remote_load(BLOCK_BYTES)
    update: Any = ftray.remote(add_slowly)
    with run.measured():
        totals = [ftray.put(0)]
        for i in range(size):
            if window and i >= WINDOW:
                ftray.wait([totals[-WINDOW]])
            totals.append(update.remote(totals[-1], load.remote(i)))
        total = ftray.get(totals[-1])
    check("total", total, sum(range(size)))


def two_consumers(run: Run, size: int, window: bool = False) -> None:
    """Each block goes to a task, and to a slow actor."""

    class Writer:
        def write(self, block: np.ndarray) -> int:
            time.sleep(SLOW_S)
            return int(block[0])

    load = remote_load(BLOCK_BYTES)
    first: Any = ftray.remote(lambda block: block[0])
    writer: Any = ftray.remote(Writer).remote()
    ftray.get(writer.write.remote(np.zeros(1)))
    with run.measured():
        firsts, written = [], []
        for i in range(size):
            block = load.remote(i)
            firsts.append(first.remote(block))
            written.append(writer.write.remote(block))
            if window and i >= WINDOW:
                ftray.wait([written[-WINDOW]])
        values = ftray.get(firsts + written)
    check("values", values, 2 * list(range(size)))


def ordered_after_loss(run: Run, size: int, window: bool = False) -> None:
    """The program reads blocks in order, and their node is replaced after a quarter of them."""
    load = remote_load(BLOCK_BYTES)
    node = run.cluster.add_node(num_cpus=2)
    values = []
    with run.measured():
        ahead = WINDOW if window else size
        refs = {i: load.remote(i) for i in range(min(ahead, size))}
        for i in range(size):
            if i == size // 4:
                run.cluster.remove_node(node, allow_graceful=False)
                node = run.cluster.add_node(num_cpus=2)
            values.append(ftray.get(refs.pop(i))[0])
            time.sleep(SLOW_S)
            if i + ahead < size:
                refs[i + ahead] = load.remote(i + ahead)
    run.cluster.remove_node(node, allow_graceful=False)
    check("values", values, list(range(size)))


def lost(run: Run, size: int, drained: bool = False) -> None:
    """A node with results in its store is killed or drained, and tasks on another one read them."""
    load = remote_load(200_000)
    first: Any = ftray.remote(lambda block: block[0])
    node = run.cluster.add_node(num_cpus=2)
    refs = [load.remote(i) for i in range(size)]
    ftray.wait(refs, num_returns=size, fetch_local=False)
    other = run.cluster.add_node(num_cpus=2)
    ftray.get(remote_add().remote())
    with run.measured():
        run.cluster.remove_node(node, allow_graceful=drained)
        values = ftray.get([first.remote(ref) for ref in refs])
    del refs
    run.cluster.remove_node(other, allow_graceful=False)
    check("values", values, list(range(size)))


def fetched(run: Run, size: int) -> None:
    """One `get` reads results from another node's store."""
    load = remote_load(110_000)
    node = run.cluster.add_node(num_cpus=2)
    refs = [load.remote(i) for i in range(size)]
    ftray.wait(refs, num_returns=size, fetch_local=False)
    with run.measured():
        values = [block[0] for block in ftray.get(refs)]
    del refs
    run.cluster.remove_node(node, allow_graceful=False)
    check("values", values, list(range(size)))
