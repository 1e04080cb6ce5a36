"""Reads whole logs, merges them, and decides which to merge.

Role: pure. At a URL each commit is a log of its own, and each log costs a later run a request.

Rules
- A merged log keeps the records of each original log under a title with that log's id. So their order does not depend
  on which logs were merged, by whom, or how often.
- Only a log that is complete and undamaged is merged, and only such a log replaces the logs that it contains.
- A merged log's name sorts after its parts' names. A listing that misses a part, because it has been deleted meanwhile,
  therefore finds the merged log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from ftray.features.checkpoints import formats
from ftray.features.checkpoints.formats import CONTENT_AT, HEADER_BYTES, TITLE_KEY, LogReader, Title

FAN_IN = 64
"""While a job runs, so many logs of about the same size are merged."""
FAN_IN_AT_END = 4
FINAL_BYTES = 1 << 20
"""A log of this size is not merged again."""
MERGED_BYTES_MAX = 4 << 20
PARTS_MAX = 10_000
WHOLE_BYTES_MAX = 6 << 20
"""A log up to this size is read with one request, and a larger one in pieces of this size."""
_TIER_BITS = 4
"""Sizes in one tier differ by a factor of up to 16."""


class Log:
    """Iterates once over the records of a log: each with its origin, offset, key and frame. Raises FormatError.
    `content` is its bytes, or the function that reads a piece of them."""

    def __init__(self, name: str, size: int, content: bytes | Callable[[int, int], bytes]) -> None:
        self._id = formats.log_id(name)
        self.content = content
        self._reader = LogReader(content, size, WHOLE_BYTES_MAX) if callable(content) else formats.reader_of(content)
        self._size = size
        self.titles: dict[bytes, Title] = {}
        """The titles by origin. This and the following are set by the iteration."""
        self.is_whole = False

    def __iter__(self) -> Iterator[tuple[bytes, int, bytes, bytes]]:
        origin = self._id
        end = HEADER_BYTES
        expected = -1
        sized = False
        for offset, key, frame in self._reader:
            end = offset + len(frame)
            if key != TITLE_KEY:
                yield origin, offset, key, frame
                continue
            title = formats.decode_title(frame[CONTENT_AT:])
            origin = title.origin if len(title.origin) == len(self._id) else self._id
            self.titles[origin] = title
            if offset == HEADER_BYTES:
                sized = title.size_bytes is not None
                expected = end + (title.size_bytes or 0)
        self.is_whole = expected >= 0 and not self._reader.damaged_bytes and end == self._size
        self.is_whole &= end == expected or not sized

    def replaced(self) -> list[bytes]:
        """The ids of the logs that this one makes unnecessary. Raises FormatError if it is damaged."""
        if self._reader.damaged_bytes:
            raise formats.FormatError(f"has {self._reader.damaged_bytes:,} damaged bytes")
        return [origin for origin in self.titles if origin < self._id] if self.is_whole else []


def complete_log(function: str, created_s: float, frames: bytes) -> bytes:
    return formats.log_start(Title(function, created_s, len(frames))) + frames


def merge(function: str, created_s: float, logs: Iterable[tuple[str, bytes]]) -> tuple[bytes, list[str]]:
    """One log with the records of these, and the names of those that it contains."""
    sections: dict[bytes, bytes] = {}
    names = []
    for name, data in logs:
        log = Log(name, len(data), data)
        frames: dict[bytes, list[bytes]] = {}
        try:
            for origin, _, _, frame in log:
                frames.setdefault(origin, []).append(frame)
        except formats.FormatError:
            continue
        if log.is_whole:
            names.append(name)
            for origin in log.titles.keys() - sections.keys():
                sections[origin] = b"".join(frames.get(origin, ()))
    parts = (formats.title_frame(Title(function, 0, origin=each)) + sections[each] for each in sorted(sections))
    return complete_log(function, created_s, b"".join(parts)), names


def tier_of(size_bytes: int) -> int:
    return size_bytes.bit_length() // _TIER_BITS


def choose(tiers: Mapping[int, Mapping[str, int]], at_end: bool) -> list[str]:
    """The logs to merge next, given their sizes by tier; empty if there are too few."""
    chosen: list[str] = []
    room = MERGED_BYTES_MAX
    for _, sizes in sorted(tiers.items()):
        if at_end or len(sizes) >= FAN_IN:
            for name, size in sizes.items():
                if size > room or len(chosen) == PARTS_MAX:
                    return chosen
                chosen.append(name)
                room -= size
            if not at_end:
                break
    return chosen if len(chosen) >= FAN_IN_AT_END else []
