"""`ftray status --watch`: refreshes the status until Ctrl-C.

Role: shell. A terminal is updated in place; other outputs are appended to. If the cluster stops answering, the command
shows the error and keeps looking, since it may be restarting. With no cluster at the start, it fails as without
`--watch`.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import click

from ftray.cli.output import OK, Failure, answer_or_exit, attempt, to_json
from ftray.cli.tables import console

if TYPE_CHECKING:
    from rich.console import RenderableType

Answer = dict[str, Any] | Failure
Render = Callable[[dict[str, Any]], Iterable["RenderableType"]]


def watch(as_json: bool, body: Callable[[], dict[str, Any]], interval_s: float, render: Render) -> NoReturn:
    """Shows the result of `body` every `interval_s`. Ctrl-C exits with code 0."""
    # Unwind on SIGTERM, to restore the terminal's hidden cursor.
    before = signal.signal(signal.SIGTERM, lambda signum, frame: sys.exit(128 + signum))
    try:
        answer: Answer = answer_or_exit(as_json, body)
        with _showing(as_json, render) as show:
            while True:
                show(answer)
                time.sleep(interval_s)
                answer = attempt(body)
    except KeyboardInterrupt:
        sys.exit(OK)
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _showing(as_json: bool, render: Render) -> Iterator[Callable[[Answer], None]]:
    """Yields a function that prints an answer in the output's format."""
    if as_json:
        yield lambda answer: click.echo(json.dumps(to_json(answer)))
        return
    from rich.console import Group
    from rich.live import Live

    out = console()
    if not out.is_terminal or out.is_dumb_terminal:
        yield lambda answer: out.print(*_parts(answer, render), "", sep="\n")
        return
    with Live(console=out, auto_refresh=False) as live:
        yield lambda answer: live.update(Group(*_parts(answer, render)), refresh=True)


def _parts(answer: Answer, render: Render) -> Iterator[RenderableType]:
    from rich.text import Text

    yield Text(time.strftime("%H:%M:%S"), "dim")
    if isinstance(answer, Failure):
        yield Text(f"Error: {answer.message}", "red")
        yield answer.remedy
    else:
        yield from render(answer)
