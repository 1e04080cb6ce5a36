"""What the driver's readers and writers of a checkpoint directory share: its requests, outages, warnings and names.

Role: shell. Any thread may call any method.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from ftray.base import system
from ftray.base.requirements import hide_credentials
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.deadlines import BoundedStorage
from ftray.features.checkpoints.outages import Activity, Outages, is_about_credentials, is_full, is_permanent
from ftray.features.checkpoints.storage import Storage, shown

log = logging.getLogger("ftray.checkpoints")

_READS = (Activity.READ_LOGS, Activity.READ_VALUES)


def cause_of(error: BaseException) -> str:
    return hide_credentials(str(getattr(error, "strerror", None) or error) or type(error).__name__)


def problem_of(error: Exception) -> str:
    """Says why a file cannot be used, in words that follow its name."""
    return str(error) if isinstance(error, formats.FormatError) else f"cannot be read ({cause_of(error)})"


def remedy_for(error: OSError) -> str:
    if is_full(error):
        return "Free some space there"
    if is_permanent(error):
        return "Check the location and its permissions"
    return "Renew the credentials" if is_about_credentials(error) else "Check the server and the network"


class Directory:
    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.bounded = BoundedStorage(storage)
        self.outages = Outages()
        self.no_prune = system.Event()
        """Large values are used only while this is set. `run_recorder.py` clears it until no prune can delete them."""
        self.no_prune.set()
        self.is_listing_stale = False
        """A prune may have deleted values that this job has listed, and left their records."""
        self._lock = system.Lock()
        self._sequence = 0
        self._warned: set[tuple[str, str]] = set()

    def warn(self, function: str, topic: str, text: str) -> None:
        """Logs a function's first warning on each topic."""
        if (function, topic) not in self._warned:
            self._warned.add((function, topic))
            log.warning("%s", text)

    def warn_unusable(self, function: str, name: str, error: Exception) -> None:
        text = f"the checkpoint {shown(self.storage)}/{name} {problem_of(error)}"
        self.warn(function, "read", f"{text}: the affected calls of {function} run again")

    # --- outages ------------------------------------------------------------------------------------------------------

    @contextmanager
    def attempt(self, activity: Activity) -> Iterator[None]:
        """Records whether the block raises OSError. A file that a reader does not find is no outage."""
        started_s = system.monotonic()
        try:
            yield
        except OSError as error:
            if not (activity in _READS and isinstance(error, FileNotFoundError)):
                self.on_failure(activity, error, started_s)
            raise
        if self.outages.error(activity) is not None:
            log.info("the checkpoint directory %s works again (%s)", shown(self.storage), activity.value)
        self.outages.on_success(activity, system.monotonic())

    def on_failure(self, activity: Activity, error: OSError, started_s: float) -> None:
        if not self.outages.on_failure(activity, error, started_s, system.monotonic()):
            return
        if activity in _READS:
            what = "cannot be read from"
            effect = "Calls run again until that ends"
        else:
            what = "cannot be stored in"
            effect = "Their writes are retried"
        log.warning(
            "checkpointed results %s %s: %s. The program goes on. %s. %s",
            what,
            shown(self.storage),
            cause_of(error).rstrip("."),
            effect,
            remedy_for(error),
        )

    def is_paused(self, activity: Activity) -> bool:
        return self.outages.is_paused(activity, system.monotonic())

    def is_stalled(self) -> bool:
        until_s = self.outages.stalled_until_s
        return until_s > 0 and system.monotonic() < until_s

    # --- the order of logs --------------------------------------------------------------------------------------------

    def on_log_seen(self, name: str) -> None:
        with self._lock:
            self._sequence = max(self._sequence, formats.sequence_of(name))

    def new_log_name(self, function: str) -> str:
        """A name that is newer than that of every log that this job has seen or named."""
        now_s = system.wall_time()
        with self._lock:
            sequence = self._sequence = formats.next_sequence(self._sequence, now_s)
        return formats.log_name(formats.group_of(function), sequence, system.urandom(8))
