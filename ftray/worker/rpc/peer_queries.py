"""Questions that a driver or worker asks another one over their peer link.

Role: shell, under the core's lock. It numbers the questions and routes each answer to its callback.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray.wire.messages import AskClient, ClientAnswer

if TYPE_CHECKING:
    from ftray.worker.objects.borrowing import Line


class Questions:
    """The unanswered questions of this process."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._callbacks: dict[int, Callable[[bytes | None], None]] = {}

    def ask(self, line: Line, what: str, arguments: dict[str, Any], callback: Callable[[bytes | None], None]) -> int:
        """Sends a question and returns its number. `callback` gets the answer, or None if the other process refuses.
        It is not called if that process dies."""
        number = next(self._numbers)
        self._callbacks[number] = callback
        line.send(AskClient(number, what, arguments))
        return number

    def cancel(self, number: int) -> None:
        """The answer is not needed any more."""
        self._callbacks.pop(number, None)

    def on_answer(self, message: ClientAnswer, payload: bytes | bytearray) -> None:
        """An answer has arrived, possibly for the second time."""
        callback = self._callbacks.pop(message.request, None)
        if callback is not None:
            callback(None if message.error else bytes(payload))
