"""Ray's private settings of logging."""

from __future__ import annotations

import logging
import re

from ftray.api.lifecycle import current_session

NUMBERS = re.compile(r"0x[0-9a-fA-F]+|\d+")
"""Matches the numbers that Train ignores when it groups its workers' errors."""
RAY_DEDUP_LOGS = True
"""The driver shows a line from many workers once. Changing this name has no effect."""


def setup_logger(logging_level: int | str, logging_format: str | None = None) -> None:
    """Sets the level of the logger "ray", and the format of its handlers."""
    logger = logging.getLogger("ray")
    logger.setLevel(logging_level.upper() if isinstance(logging_level, str) else logging_level)
    if logging_format:
        for handler in logger.handlers:
            handler.setFormatter(logging.Formatter(logging_format))


class WorkerStandardStreamDispatcher:
    """The receivers of workers' output in a driver. The only one is the printer, named "ray_print_logs"."""

    def remove_handler(self, name: str) -> None:
        """Given the printer's name, stops printing workers' output for this session. Log files still get it."""
        session = current_session()
        if name == "ray_print_logs" and session is not None and session._ftray_printer is not None:
            session._ftray_printer.is_muted = True


global_worker_stdstream_dispatcher = WorkerStandardStreamDispatcher()
