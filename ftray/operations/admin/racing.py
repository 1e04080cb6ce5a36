"""Tries several blocking ways to one goal, so that a silent one delays the others only briefly.

Role: shell. The threads are daemons, because a command must not wait for a way that has lost.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Protocol


class Closable(Protocol):
    def close(self) -> None: ...


def in_thread[C: Closable](attempt: Callable[[], C]) -> Future[C]:
    future: Future[C] = Future()

    def run() -> None:
        try:
            future.set_result(attempt())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="ftray-tunnel", daemon=True).start()
    return future


def abandon[C: Closable](future: Future[C]) -> None:
    """Closes the result, now or when it comes."""
    future.add_done_callback(lambda done: done.exception() or done.result().close())


def first_of[C: Closable](attempts: Sequence[Callable[[], C]], head_start_s: float) -> C:
    """Returns the first result. Each attempt begins when an earlier one has failed, or after `head_start_s`.

    Raises an ExceptionGroup with the errors of all attempts, in their order.
    """
    waiting = list(attempts)
    started: list[Future[C]] = []
    running: set[Future[C]] = set()
    try:
        while waiting or running:
            if waiting:
                started.append(in_thread(waiting.pop(0)))
                running.add(started[-1])
            done, running = wait(running, head_start_s if waiting else None, FIRST_COMPLETED)
            for future in done:
                if future.exception() is None:
                    started.remove(future)
                    return future.result()
    finally:
        for future in started:
            abandon(future)
    raise ExceptionGroup(
        "no attempt has succeeded", [x for each in started if isinstance(x := each.exception(), Exception)]
    )
