"""Sends the workers' output and ftray's own log records to the client.

Role: shell. While the client is away or slow, a limited amount waits for it. The rest is dropped and counted.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from typing import Any

from ftray.base.wire.messages import LogLines
from ftray.base.wire.text import shown
from ftray.operations.client.proxy.connection import ClientConnection
from ftray.operations.client.transport.messages import Logged, Output

WAITING_BYTES_MAX = 4 << 20
LINE_BYTES = 64
"""What a line counts for besides its text."""


class OutputForwarder(logging.StreamHandler[Any]):
    """Installs itself as the handler of ftray's loggers. A stream handler is called in order with the results."""

    def __init__(self, connection: ClientConnection) -> None:
        super().__init__()
        self._connection = connection
        self._lock = threading.RLock()
        self._waiting: deque[tuple[int, int]] = deque()
        """The end in the stream and the size of each unacknowledged message. Values in between do not count."""
        self._waiting_bytes = 0
        self._dropped = 0
        logging.getLogger("ftray").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        text = shown(self.format(record))
        self._forward(Logged(record.name, record.levelno, text), 1, len(text))

    def on_lines(self, message: LogLines) -> None:
        self._forward(Output(message), len(message.lines), sum(len(line[-1]) for line in message.lines))

    def flush(self) -> None:
        """Reports the dropped lines."""
        with self._lock:
            if self._dropped:
                self._connection.send(Output(LogLines((), self._dropped)))
                self._dropped = 0

    def _forward(self, message: Logged | Output, lines: int, text_bytes: int) -> None:
        stream = self._connection.stream
        with self._lock:
            while self._waiting and self._waiting[0][0] <= stream.acknowledged:
                self._waiting_bytes -= self._waiting.popleft()[1]
            if self._waiting_bytes > WAITING_BYTES_MAX:
                self._dropped += lines
                return
            self.flush()
            self._connection.send(message)
            size_bytes = text_bytes + (lines + 1) * LINE_BYTES
            self._waiting.append((stream.written, size_bytes))
            self._waiting_bytes += size_bytes
