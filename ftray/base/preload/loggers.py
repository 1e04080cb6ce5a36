"""Hides what an import has done to a logger, until a worker's code makes that import.

Role: shell, in library servers and their workers. The logger itself stays, because the library's modules refer to it.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable


class HiddenLogger:
    """Takes the level and the handlers from a logger."""

    def __init__(self, logger: logging.Logger) -> None:
        self.logger = logger
        self._level = logger.level
        self._propagates = logger.propagate
        self._handlers = logger.handlers
        self._streams = [
            (handler, name)
            for handler in logger.handlers
            for name in ("stdout", "stderr")
            if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") is getattr(sys, name)
        ]
        logger.level = logging.NOTSET
        logger.propagate = True
        logger.handlers = []

    def show(self) -> None:
        """Adds the import's changes to those that the program has made before it."""
        logger = self.logger
        logger.disabled = False  # `dictConfig` disables the loggers that exist, and this one would not have existed.
        logger.level = self._level or logger.level
        logger.propagate = self._propagates and logger.propagate
        logger.handlers += self._handlers
        for handler, name in self._streams:
            handler.stream = getattr(sys, name)


def show_loggers(loggers: Iterable[HiddenLogger]) -> None:
    has_new_level = False
    for each in loggers:
        level = each.logger.level
        each.show()
        has_new_level |= each.logger.level != level
    if has_new_level:
        logging.root.setLevel(logging.root.level)  # This clears the levels that all loggers have cached.
