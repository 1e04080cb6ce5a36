"""Prints worker output on the driver's terminal.

Role: shell. Lines arrive on the event loop, which must not block on a terminal, so a thread writes them to stdout or
stderr, matching their source. Each has the prefix `(name pid=N)` (see `screen.py`). A line that many workers print at
the same time is printed once, with a count.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from ftray.base import system
from ftray.base.wire.messages import LogLines
from ftray.base.wire.text import colours_wanted
from ftray.base.wire.threads import start_thread
from ftray.driver.screen import OutputLine, Screen

FOLD_MIN = 4
"""A line is deduplicated if this many workers print it in one batch."""
COLUMNS = 80
"""Default width for a terminal that reports none."""


class OutputPrinter:
    """Prints `LogLines` on a thread that starts with the first message."""

    def __init__(self) -> None:
        self._queue: system.SimpleQueue[LogLines | None] = system.SimpleQueue()
        self._thread: system.Thread | None = None
        self._screen = Screen()
        self._writing = system.RLock()
        self.is_muted = False
        """Whether messages are discarded when they arrive. `write` still prints."""

    def write(self, lines: Iterable[OutputLine], dropped: int = 0) -> None:
        """Prints now, from any thread."""
        with self._writing:
            write(lines, dropped, self._screen)

    def __call__(self, message: Any) -> None:
        if self.is_muted:
            return
        self._queue.put(message)
        if self._thread is None:
            with suppress(RuntimeError):  # The next message retries, and `close` prints the rest.
                self._thread = start_thread("ftray-output", self._run)

    def close(self) -> None:
        """Prints the queued lines, then stops the thread."""
        self._queue.put(None)
        if self._thread is not None:
            self._thread.join(2.0)
        else:
            self._run()

    def _run(self) -> None:
        batch: list[LogLines] = []
        while True:
            if (message := self._queue.get()) is not None:
                batch.append(message)
            if batch and (message is None or self._queue.empty()):
                self.write([line for each in batch for line in _lines(each)], sum(each.dropped for each in batch))
                batch = []
            if message is None:
                return


def _lines(message: LogLines) -> Iterator[OutputLine]:
    where = f", ip={message.host}" if message.host else ""
    for stream, name, pid, text in message.lines:
        yield OutputLine(stream, f"pid={pid}{where}", name or "worker", text)


def fold(lines: Iterable[OutputLine]) -> Iterator[OutputLine]:
    """Deduplicates lines that several workers printed."""
    lines = list(lines)
    workers: dict[tuple[int, str, str], set[str]] = {}
    for line in lines:
        workers.setdefault((line.stream, line.name, line.text), set()).add(line.worker)
    printed: set[tuple[int, str, str]] = set()
    for line in lines:
        key = (line.stream, line.name, line.text)
        count = len(workers[key])
        if count < FOLD_MIN or not line.text.strip() or line.stream < 0:
            yield line
        elif key not in printed:
            printed.add(key)
            yield line._replace(text=f"{line.text} [the same from {count} workers]")


def columns_of(target: Any) -> int:
    """Returns the terminal width; 0 for a file, a pipe or an unknown kind of stream."""
    try:
        return (os.get_terminal_size(target.fileno()).columns or COLUMNS) if target.isatty() else 0
    except AttributeError, OSError, ValueError:
        return 0


def write(lines: Iterable[OutputLine], dropped: int, screen: Screen) -> None:
    """Writes lines to the driver's streams. Lines for a closed stream are silently dropped."""
    folded = list(fold(lines))
    if dropped:
        text = f"{dropped} lines of worker output were dropped here; the session's log files have them"
        folded.append(OutputLine(2, "", "ftray", text))
    wanted = colours_wanted(os.environ)
    for number, target in ((1, sys.stdout), (2, sys.stderr)):
        if target is None:
            continue
        columns = columns_of(target)
        colours = columns > 0 if wanted is None else wanted
        mine = [line for line in folded if abs(line.stream) == number]
        text = screen.text(mine, columns, colours) if mine else ""
        if text:
            with suppress(OSError, ValueError):
                target.write(text)
                target.flush()
