"""Application metrics: `Counter`, `Gauge` and `Histogram`, as in `ray.util.metrics`.

They work in drivers, tasks and actors, from any thread, and before `ftray.init()`. The dashboard's `/metrics` shows
them with the prefix `ftray_`. Objects with the same name record into the same series.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Self

from ftray.base import system
from ftray.base.wire.metrics import Descriptor, Kind, Labels
from ftray.owner.shell.runtime.metrics import recorder

__all__ = ["Counter", "Gauge", "Histogram"]

NAME_CHARS_MAX = 200
TAGS_MAX = 64
BOUNDARIES_MAX = 1_000
_NAME = re.compile(rf"[a-zA-Z_:][a-zA-Z0-9_:]{{0,{NAME_CHARS_MAX - 1}}}")

system.register_at_fork(after_in_child=recorder.reset)


class Metric:
    """The base class. Raises ValueError for an empty name, and TypeError unless `tag_keys` is a tuple of strings.

    A name that Prometheus would refuse causes a warning, and the metric records nothing.
    """

    _kind: ClassVar[Kind]

    def __init__(self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None) -> None:
        if not isinstance(name, str):
            raise TypeError(f"the name of a metric must be a str, not {type(name).__name__}")
        if not name:
            raise ValueError("the name of a metric must not be empty")
        tag_keys = tag_keys or ()
        if not isinstance(tag_keys, tuple):
            raise TypeError(f"tag_keys must be a tuple, such as ('model',), not a {type(tag_keys).__name__}")
        for key in tag_keys:
            _check_text("a tag key", key)
        _check_tag_count(len(tag_keys))
        self._valid = _NAME.fullmatch(name) is not None
        if not self._valid:
            warnings.warn(
                f"Invalid metric name {name!r}: nothing is recorded for it. Use up to {NAME_CHARS_MAX} letters, "
                "digits and underscores, and do not start with a digit.",
                stacklevel=2,
            )
        self._metric = Descriptor(name, self._kind, str(description or ""))
        self._tag_keys = tag_keys
        self._default_tags: dict[str, str] = {}

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Self:
        """Sets the values of the tags that a recording call omits, and returns this metric.

        Raises ValueError for a key that is not in `tag_keys`, and TypeError for a value that is not a string.
        """
        for key, value in default_tags.items():
            if key not in self._tag_keys:
                raise ValueError(f"Unrecognized tag key {key!r}: {self._metric.name} has the keys {self._tag_keys}")
            _check_text("a tag value", value)
        self._default_tags = dict(default_tags)
        return self

    @property
    def info(self) -> dict[str, Any]:
        """The name, description, tag keys and default tags."""
        return {
            "name": self._metric.name,
            "description": self._metric.description,
            "tag_keys": self._tag_keys,
            "default_tags": dict(self._default_tags),
        }

    def _record(self, value: float, tags: Mapping[str, str] | None) -> None:
        if self._valid:
            recorder.record(self._metric, self._labels(tags) if tags or self._tag_keys else (), value)

    def _labels(self, tags: Mapping[str, str] | None) -> Labels:
        merged = self._default_tags
        if tags:
            for key, value in tags.items():
                if type(key) is not str or type(value) is not str:
                    _check_text("a tag key", key)
                    _check_text("a tag value", value)
            merged = {**merged, **tags}
            _check_tag_count(len(merged))
        for key in self._tag_keys:
            if key not in merged:
                missing = ", ".join(each for each in self._tag_keys if each not in merged)
                raise ValueError(f"Missing value for tag key(s): {missing}. Pass `tags`, or call set_default_tags")
        return tuple(sorted(merged.items()))


class Counter(Metric):
    """A total that only grows. It is summed over the processes of each node, including those that have exited.

    `description` is the metric's help text. `tag_keys` names its tags, whose values each call gives in `tags`.
    """

    _kind = "counter"

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Adds `value`. Raises ValueError unless it is positive and finite, or if a tag has no value; TypeError."""
        value = _number(value)
        if not 0 < value < math.inf:
            raise ValueError(f"value must be >0 and finite, not {value}: use a Gauge for a value that can fall")
        self._record(value, tags)


class Gauge(Metric):
    """The latest value. Each process has its own series.

    `description`, `tag_keys` and `tags` are as for a `Counter`.
    """

    _kind = "gauge"

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Sets the value; None changes nothing. Raises ValueError if a tag has no value; TypeError."""
        if value is not None:
            self._record(_number(value), tags)


class Histogram(Metric):
    """Counts observations in buckets, and is summed like a `Counter`.

    `boundaries` are the buckets' inclusive upper bounds. Raises ValueError if there are none, or one is not positive.

    `description`, `tag_keys` and `tags` are as for a `Counter`.
    """

    _kind = "histogram"

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] | None = None,
        tag_keys: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)
        if boundaries is None or not 0 < len(boundaries) <= BOUNDARIES_MAX:
            raise ValueError(f"a Histogram needs 1 to {BOUNDARIES_MAX:,} boundaries, such as boundaries=[0.1, 1, 10]")
        for index, boundary in enumerate(boundaries):
            if not boundary > 0:
                raise ValueError(f"Invalid `boundaries`: all must be positive, but at index {index} is {boundary}")
        self.boundaries = boundaries
        self._metric = self._metric._replace(boundaries=tuple(sorted({*map(float, boundaries)} - {math.inf})))

    def observe(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Adds an observation. Raises ValueError if a tag has no value; TypeError."""
        self._record(_number(value), tags)

    @property
    def info(self) -> dict[str, Any]:
        """Describes the metric as other metrics do, and adds the boundaries."""
        return {**super().info, "boundaries": self.boundaries}


def _number(value: object) -> float:
    if not isinstance(value, (int, float)):
        raise TypeError(f"value must be int or float, not {type(value).__name__}")
    return float(value)


def _check_text(what: str, value: object) -> None:
    if not isinstance(value, str):
        raise TypeError(f"{what} must be a str, not {type(value).__name__}")


def _check_tag_count(count: int) -> None:
    if count > TAGS_MAX:
        raise ValueError(f"a metric may have {TAGS_MAX} tags, not {count}")
