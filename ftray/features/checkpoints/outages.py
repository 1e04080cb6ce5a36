"""Tracks what fails in a checkpoint directory: when to report it, and when to try again.

Role: pure. Each activity is working or failing on its own, since a role may be allowed to read but not to write.

| state | event | next state | reported |
| --- | --- | --- | --- |
| working | failure | failing | yes, unless another activity has the same outage |
| failing | failure | failing | no |
| failing | success | working | no |

Two activities have the same outage if nothing has succeeded between their failures, or if they fail alike at about the
same time.

Rule: a caller that waits for the directory spends at most a tenth of its time on attempts that fail.
"""

from __future__ import annotations

import enum
import errno
import re
from typing import NamedTuple

PAUSE_FACTOR = 10.0
PAUSE_MAX_S = 120.0
QUICK_S = 1.0
"""A refusal that takes less costs about what a success does."""
RECENT_S = 10.0
REPORTS_MAX, REPORT_PERIOD_S = 10, 60.0
"""After so many reports there is one in each period at most: a disk that is almost full fails again and again."""

_TEMPORARY = re.compile(r"expired|skew|refresh|locate credentials|retrieving credentials", re.IGNORECASE)
_CREDENTIALS = re.compile(r"token|credential|forbidden|\(400\)", re.IGNORECASE)
_PERMANENT_ERRNOS = frozenset((errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP))
_PERMANENT_TEXT = re.compile(r"InvalidBucketName|Invalid bucket name")


class Activity(enum.StrEnum):
    READ_LOGS = "read logs"
    READ_VALUES = "read values"
    WRITE_LOGS = "write logs"
    WRITE_VALUES = "write values"


def _text(error: BaseException) -> str:
    """A client's error code is in the cause. The file's name is left out, since it is the user's text."""
    return f"{getattr(error, 'strerror', None) or error} {error.__cause__ or ''}"


def is_permanent(error: OSError) -> bool:
    """Whether the error comes from the configuration, so that waiting is unlikely to help."""
    if _TEMPORARY.search(text := _text(error)):
        return False
    kinds = PermissionError | FileNotFoundError | FileExistsError | NotADirectoryError | IsADirectoryError
    return isinstance(error, kinds) or error.errno in _PERMANENT_ERRNOS or bool(_PERMANENT_TEXT.search(text))


def is_full(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_about_credentials(error: BaseException) -> bool:
    return isinstance(error, PermissionError) or bool(_CREDENTIALS.search(_text(error)))


class _Failure(NamedTuple):
    since_s: float
    last_s: float
    took_s: float
    error: OSError


class Outages:
    """Each method is safe in any thread; a race costs one attempt or one report."""

    def __init__(self) -> None:
        self._failing: dict[Activity, _Failure] = {}
        self._reported = False
        """Nothing has succeeded since the last new failure."""
        self._reports = 0
        self._reported_s = 0.0
        self._recovered_s = float("-inf")
        self.stalled_until_s = 0.0
        """After a slow failure, until something succeeds: the directory probably hangs, so no write is awaited."""

    def on_failure(self, activity: Activity, error: OSError, started_s: float, now_s: float) -> bool:
        """Returns whether to report it."""
        earlier = self._failing.get(activity)
        if earlier is None and started_s < self._recovered_s:
            return False  # The request has hung since an outage that is over.
        alike = (x for x in list(self._failing.values()) if type(x.error) is type(error))
        is_known = self._reported or any(now_s - each.last_s < RECENT_S for each in alike)
        error = error.with_traceback(None)  # whose frames hold the data
        self._failing[activity] = _Failure(earlier.since_s if earlier else started_s, now_s, now_s - started_s, error)
        if now_s - started_s > QUICK_S:
            self.stalled_until_s = now_s + min(PAUSE_FACTOR * (now_s - started_s), PAUSE_MAX_S)
        if earlier is not None or is_known:
            return False
        if self._reports >= REPORTS_MAX and now_s - self._reported_s < REPORT_PERIOD_S:
            return False
        self._reported = True
        self._reports = self._reports + 1
        self._reported_s = now_s
        return True

    def on_success(self, activity: Activity, now_s: float) -> None:
        self._reported = False
        self.stalled_until_s = 0.0
        if self._failing.pop(activity, None) is not None:  # The others may have had the same cause.
            self._recovered_s = now_s
            for other, failure in list(self._failing.items()):
                self._failing[other] = failure._replace(last_s=float("-inf"))

    def error(self, activity: Activity) -> OSError | None:
        """The last error of an activity that is failing."""
        failure = self._failing.get(activity)
        return None if failure is None else failure.error

    def failing_for_s(self, activity: Activity, now_s: float) -> float:
        failure = self._failing.get(activity)
        return 0.0 if failure is None else now_s - failure.since_s

    def has_just_failed(self, activity: Activity, now_s: float) -> bool:
        failure = self._failing.get(activity)
        return failure is not None and now_s - failure.last_s < RECENT_S

    def is_paused(self, activity: Activity, now_s: float) -> bool:
        """Whether the pause before the next attempt that someone waits for still lasts."""
        failure = self._failing.get(activity)
        return failure is not None and now_s - failure.last_s < min(PAUSE_FACTOR * failure.took_s, PAUSE_MAX_S)

    def is_slow(self, activity: Activity) -> bool:
        """Whether the activity is failing, and each attempt takes long."""
        failure = self._failing.get(activity)
        return failure is not None and failure.took_s > QUICK_S
