"""How a function or class that exceeds the limit of one GCS value is stored.

Role: pure. The code's own key has its stamp, `MARK`, the number of parts (u32), and the trailer with package versions.
Each part's key is the code's id, a slash, and the part's number.

Rule: only the bare pickle is split. The code's id is its hash, so all exporters write the same parts, even if their
stamps or trailers differ.
"""

from __future__ import annotations

from collections.abc import Callable

MARK = b"\0ftray-code-parts-1"
"""No pickle starts with it. The number is the version of the format."""
COUNT_BYTES = 4
PART_BYTES = 2 << 20
"""Small enough that replicating one part does not delay the leader's heartbeats."""


def split(function_id: bytes, data: bytes, stamp_bytes: int, trailer_bytes: int) -> tuple[bytes, dict[bytes, bytes]]:
    """Returns the value for the code's own key, and the parts by their keys."""
    end = len(data) - trailer_bytes
    parts = {
        _key(function_id, number): data[start : min(start + PART_BYTES, end)]
        for number, start in enumerate(range(stamp_bytes, end, PART_BYTES))
    }
    return data[:stamp_bytes] + MARK + len(parts).to_bytes(COUNT_BYTES, "little") + data[end:], parts


def join(function_id: bytes, value: bytes, read: Callable[[bytes], bytes]) -> bytes:
    """The whole pickle, given the value of the code's own key without its stamp. `read` returns a key's value."""
    if not value.startswith(MARK):
        return value
    end = len(MARK) + COUNT_BYTES
    count = int.from_bytes(value[len(MARK) : end], "little")
    parts = [read(_key(function_id, number)) for number in range(count)]
    return b"".join([*parts, value[end:]])


def _key(function_id: bytes, number: int) -> bytes:
    return b"%b/%d" % (function_id, number)
