"""Hides the values of `env_vars`, named secrets and credentials in URLs, in the text that a viewer is served.

Role: pure. Each hidden byte becomes `*`, so the offsets and lines of a log stay the same for all readers.

Rejected: masking when a log is written (those who have the cluster's token need the real output).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any

import msgspec

from ftray.base.requirements import CREDENTIALS_CHARS_MAX, SECRET_NAME, credential_spans
from ftray.runtime_env import FOR_NODES, HOOKS_VARIABLE

VALUE_CHARS_MIN = 8
SECRET_CHARS_MIN = 4
"""Shorter values would match ordinary words. The lower limit is for variables with names such as `DB_PASSWORD`."""
TEXT_FIELDS = frozenset(
    (
        "entrypoint", "error", "error_message", "function", "message", "metadata", "name", "namespace",
        "reason", "runtime_env", "stderr_tail", "traceback",
    )
)  # fmt: skip
"""The fields of records and answers that have free text. Others hold ids, addresses and states, which tools need."""
_WORD_BYTES = 4
_NAMED_SECRET = re.compile(
    r"(?:(?:PASSWORD|PASSWD|TOKEN|SECRET|KEY|CREDENTIALS)(?:=|['\"]: ?)"
    r"|--(?:\w{1,20}-){0,3}(?:password|token|secret|key)[= ])"
    r"['\"]?([^\s'\"-][^\s'\"]{3,1023})"
)
"""Matches a secret in a command line, or in a printed environment, which also has the node's own variables."""


def values_to_hide(variables: Mapping[str, str]) -> set[bytes]:
    """Each line of each value that is long enough, also as `repr` and JSON print it."""
    return {
        form.encode("utf-8", "surrogateescape")
        for name, value in variables.items()
        if name not in (HOOKS_VARIABLE, *FOR_NODES)
        for line in map(str.strip, value.splitlines())
        if len(line) >= (SECRET_CHARS_MIN if SECRET_NAME.search(name) else VALUE_CHARS_MIN)
        for form in (line, repr(line)[1:-1], json.dumps(line)[1:-1])
    }


class Mask:
    def __init__(self, values: Iterable[bytes]) -> None:
        self._values = set(values)
        self._margin = max((CREDENTIALS_CHARS_MAX, *map(len, self._values)))

    def data(self, data: bytes) -> bytes:
        text = data.decode("latin-1")
        spans = credential_spans(text) + [match.span(1) for match in _NAMED_SECRET.finditer(text)]
        words = set(_words(data))
        for value in self._values:
            # A search for each of thousands of values would stall the node, and this test rules out nearly all.
            if any(words.issuperset(_words(value[shift:])) for shift in range(_WORD_BYTES)):
                start = -1
                while (start := data.find(value, start + 1)) >= 0:
                    spans.append((start, start + len(value)))
        masked = bytearray(data)
        for start, end in spans:
            masked[start:end] = b"*" * (end - start)
        return bytes(masked)

    def part(self, read: Callable[[int, int], bytes], size_bytes: int, offset: int) -> bytes:
        """A part of a log, which `read(size_bytes, offset)` gives. A value that the part cuts is hidden too."""
        before = min(offset, self._margin)
        return self.data(read(before + size_bytes + self._margin, offset - before))[before : before + size_bytes]

    def fields[T](self, record: T) -> T:
        """A copy of plain data or structs, with all text in `TEXT_FIELDS` masked."""
        texts: list[bytes] = []

        def collect(text: bytes) -> bytes:
            texts.append(text)
            return text

        _with_texts(record, collect)
        masked = self.data(b"\n".join(texts))
        starts = accumulate((len(text) + 1 for text in texts), initial=0)
        parts = (masked[start : start + len(text)] for start, text in zip(starts, texts))
        copy: T = _with_texts(record, lambda text: next(parts))
        return copy


def _words(data: bytes) -> memoryview:
    return memoryview(data)[: len(data) - len(data) % _WORD_BYTES].cast("I")


def _with_texts(value: Any, change: Callable[[bytes], bytes], is_text: bool = False) -> Any:
    def field(name: object, inner: Any) -> Any:
        if name == "data" and type(inner) is bytes:  # A copy of a log.
            return change(inner)
        return _with_texts(inner, change, is_text or name in TEXT_FIELDS)

    if isinstance(value, msgspec.Struct):
        changes = {name: field(name, getattr(value, name)) for name in value.__struct_fields__}
        return msgspec.structs.replace(value, **changes)
    if isinstance(value, dict):
        return {name: field(name, inner) for name, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_with_texts(inner, change, is_text) for inner in value)
    if is_text and type(value) is str:
        return change(value.encode("utf-8", "backslashreplace")).decode("utf-8", "replace")
    return value
