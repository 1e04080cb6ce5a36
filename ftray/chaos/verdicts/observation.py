"""What one run of a program did: its exit code, its output, its log and its files.

Role: pure. `content_of` reduces a stream of any size to a `Content` of bounded size.

Rule: lines that tasks and actors print are kept apart from the driver's, because retries repeat them and faults lose
them.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from zlib import crc32

import msgspec

from ftray.chaos.verdicts.facts import Fact
from ftray.owner.tasks.unread_errors import GUTTER

KEPT_LINES = 5_000
"""The most lines that are kept of the start of a text, and of its end. The middle is reduced to a checksum."""
KEPT_BYTES = 256 << 10
"""The most bytes that are kept of the start of a text, and of its end."""
SNIFFED_BYTES = 8192
"""Data with a NUL this near its start is binary."""

NOTICE = "(ftray) "
"""Starts each line that ftray itself writes to the driver's stderr."""
_NOT_LOGGED = (
    rf"^(?:\x1b\[[\d;]*m)*{re.escape(NOTICE.strip())}",
    r"(?:^| pid=\d+[^)]*\) )ftray(?:\.[\w.]+)? [A-Z]{4,8} ",
    r"\r.",
    r"^\S+:\d+: \w*Warning: ",
    r"^$",
    rf"(?:^| pid=\d+[^)]*\) ){GUTTER.rstrip()}",
)
"""Lines of stderr that are no results: ftray's notices from the driver and from workers, progress bars, warnings."""

_BARS = re.compile(
    rb"^(?:\r[^\r\n]{0,1000}?\[\d\d[\d:]*+[<,][^\[\]\r\n]*+\] *+(?:\x1b\[A)*+(?:\r *+\r)?)++", re.MULTILINE
)
"""The frames of a tqdm bar. They end without a newline, so what is logged meanwhile follows on the same line."""

_STAMP = re.compile(
    rb"^(\(.{1,200}? pid=\d+[^)\n]*\) )?"
    rb"\[?(?:\d{4}-\d\d-\d\d[ T])?\d\d:\d\d:\d\d(?:[.,]\d+)?(?:Z|[-+]\d\d:?\d\d)?\]? *",
    re.MULTILINE,
)
"""The time at the start of a line of a log."""

_COLOUR = rb"(?:\x1b\[[\d;]*m)*"
_PRINTED = re.compile(_COLOUR + rb"\((.{1,200}?) pid=\d+(?:, ip=[^)]*)?\)" + _COLOUR + rb" ?(.*)", re.DOTALL)
"""A line of a task or actor, as the driver forwards it."""
_FOLDED = re.compile(rb" \[the same from \d+ workers\]$")


class Content(msgspec.Struct, frozen=True):
    """An output or a file."""

    size_bytes: int = 0
    digest: str = ""
    binary: bool = False
    lines: tuple[str, ...] = ()
    """All lines of the text, or only those at its start and its end."""
    omitted: int = 0
    """The number of lines in the middle that are not in `lines`."""
    checksum: int = 0
    """A checksum of all lines that does not depend on their order."""
    omitted_checksum: int = 0
    printed: tuple[str, ...] = ()
    """The distinct lines of tasks and actors, sorted. They are in none of the other fields."""


EMPTY = Content()


class Observation(msgspec.Struct, frozen=True):
    """One run of a program."""

    exit_code: int = 0
    """Negative for a signal."""
    output: Content = EMPTY
    errors: str = ""
    """The end of the program's stderr. It is shown if the run fails."""
    files: dict[str, Content] = {}
    duration_s: float = 0.0
    hang: tuple[str, ...] = ()
    """What the program waits for, and then the stacks, if it did not end."""
    slowed: bool = False
    """Whether some processes were delayed, although none died."""
    objection: tuple[str, ...] = ()
    """The rejection by the user's check, if any, and then what the check printed."""
    log: Content = EMPTY
    """The program's stderr, as `log_of` reads it."""
    written: dict[str, Content | None] = {}
    """What the program wrote to files other than `files`; None for those that were not read."""
    facts: tuple[Fact, ...] = ()
    killed_output: Content | None = None
    killed_log: Content | None = None
    """What a driver wrote before it was killed. `output` and `log` are then those of the restarted driver."""


def content_of(
    data: bytes | str | Iterable[bytes], *, ignore: Sequence[str] = (), aliases: Sequence[str] = ()
) -> Content:
    """Reads data or its chunks. Lines that match a regular expression of `ignore` are dropped. `aliases` are strings
    particular to the run, such as its directory, and all count as the same."""
    if isinstance(data, str):
        data = data.encode("utf-8", "backslashreplace")
    chunks = iter([data] if isinstance(data, bytes) else data)
    start = b""
    for chunk in chunks:
        start += chunk
        if len(start) >= SNIFFED_BYTES:
            break
    if b"\0" not in start[:SNIFFED_BYTES]:
        return _text(chain([start], chunks), [re.compile(each) for each in ignore], aliases)
    digest = hashlib.sha256()
    size_bytes = 0
    for chunk in chain([start], chunks):
        digest.update(chunk)
        size_bytes += len(chunk)
    return Content(size_bytes, digest.hexdigest(), binary=True)


def log_of(chunks: Iterable[bytes], *, ignore: Sequence[str] = (), aliases: Sequence[str] = ()) -> Content:
    """Reads stderr like `content_of`, without the times at which lines were logged and without what is no result."""
    blocks = (_STAMP.sub(rb"\1", _BARS.sub(b"", block)) + b"\n" for block in _blocks(chunks))
    return content_of(blocks, ignore=(*ignore, *_NOT_LOGGED), aliases=aliases)


def _blocks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Whole lines, without the last newline. A line that is too long to keep counts as several."""
    rest = b""
    for chunk in chunks:
        for at in range(0, len(chunk), KEPT_BYTES):
            rest += chunk[at : at + KEPT_BYTES]
            while len(rest) > KEPT_BYTES and rest.find(b"\n", 0, KEPT_BYTES + 1) < 0:
                yield rest[:KEPT_BYTES]
                rest = rest[KEPT_BYTES:]
            block, newline, rest = rest.rpartition(b"\n")
            if newline:
                yield block
    if rest:
        yield rest


def _text(chunks: Iterable[bytes], ignore: Sequence[re.Pattern[str]], aliases: Sequence[str]) -> Content:
    digest = hashlib.sha256()
    size_bytes = 0
    count = 0
    checksum = 0
    head: list[bytes] = []
    tail: deque[list[bytes]] = deque(maxlen=2)
    tail_bytes: deque[int] = deque(maxlen=2)
    printed: set[bytes] = set()
    names = [alias.encode("utf-8", "surrogateescape") for alias in sorted(aliases, key=len, reverse=True) if alias]
    for block in _blocks(chunks):
        for name in names:
            block = block.replace(name, b"<this run's>")
        lines = block.split(b"\n")
        if ignore:
            lines = [line for line in lines if not any(each.search(_decoded(line)) for each in ignore)]
        if b" pid=" in block:
            lines = _without_printed(lines, printed)
        if not lines:
            continue
        joined = b"\n".join(lines) + b"\n"
        digest.update(joined)
        if size_bytes <= KEPT_BYTES and count < KEPT_LINES:
            head += lines[: KEPT_LINES - count]
        size_bytes = size_bytes + len(joined)
        count = count + len(lines)
        checksum = checksum + sum(map(crc32, lines))
        if tail and tail_bytes[-1] < KEPT_BYTES:
            tail[-1] += lines
            tail_bytes[-1] += len(joined)
        else:
            tail.append(lines)
            tail_bytes.append(len(joined))
    head = _within_limits(head)
    last = [line for lines in tail for line in lines[-KEPT_LINES:]][::-1]
    kept = head + _within_limits(last[: count - len(head)])[::-1]
    return Content(
        size_bytes,
        digest.hexdigest() if count else "",
        False,
        tuple(map(_decoded, kept)),
        count - len(kept),
        checksum,
        checksum - sum(map(crc32, kept)),
        tuple(sorted(map(_decoded, printed))),
    )


def _within_limits(lines: list[bytes]) -> list[bytes]:
    size_bytes = 0
    for index, line in enumerate(lines):
        size_bytes += len(line)
        if size_bytes > KEPT_BYTES or index == KEPT_LINES:
            return lines[:index]
    return lines


def _without_printed(lines: list[bytes], printed: set[bytes]) -> list[bytes]:
    own = []
    for line in lines:
        found = _PRINTED.match(line)
        if found is None:
            own.append(line)
        elif len(printed) < KEPT_LINES:
            printed.add(b"(%s) %s" % (found[1], _FOLDED.sub(b"", found[2])[:500]))
    return own


def _decoded(line: bytes) -> str:
    return line.decode("utf-8", "backslashreplace")
