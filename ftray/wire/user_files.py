"""Text and JSON that people wrote or saved, with whatever program they use.

Role: pure. Bytes come in, text or a checked value goes out, and what is wrong is said with its line and column. All
commands and functions that read a user's file read it here, so that the same file is read alike by all.

Rules
- A byte-order mark tells the encoding, and so do the NULs of UTF-16 and UTF-32 without one. What is left is UTF-8, or
  the Windows-1252 of older programs. A text with letters of UTF-8 and other bytes is a damaged one, and refused.
- Lines end with LF, CRLF or CR.
- A comma after the last item of a list or object is no mistake; numbers may stand in quotes, and whole ones may be
  written as 3.0. Keys are exact: one that nobody knows, or that is there twice, would change what is meant in silence.

Rejected: guessing among old encodings (a wrong guess is worse than none); a parser of JSON that keeps places (it would
be ours, and slower: places are looked up when something is wrong); JSON5 (comments and bare keys, which the other tools
for such files refuse).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, TypeVar

import msgspec

T = TypeVar("T")
Path = tuple[str | int, ...]
"""Keys and indexes that lead from the whole document to a part of it."""

DIGITS_MAX = 400
"""More than any number has that a computer calculates with."""

_TRAILING_COMMA = re.compile(r'("(?:[^"\\]++|\\.)*+(?:"|\Z))|(?<=[\w"\]}])\s*+,(?=\s*[\]}])', re.DOTALL)
"""A text in quotes, to step over it; or such a comma."""
_WORD = re.compile(r"[^\W\d_]+")
_PATH_IN_ERROR = re.compile(r" - at `\$(.*)`$", re.DOTALL)
"""How msgspec names the place of an error."""
_STEP = re.compile(r"\.([^.\[]+)|\[(\d+)\]")


class UserFileError(ValueError):
    """What is wrong with a text, and where. It begins with the place, so that the name of the file fits before it."""

    def __init__(self, line: int, column: int, reason: str) -> None:
        super().__init__(f"line {line}, column {column}: {reason}")
        self.line = line
        """From 1, as `column`."""
        self.column = column
        self.reason = reason

    def __reduce__(self) -> tuple[type[UserFileError], tuple[int, int, str]]:
        return type(self), (self.line, self.column, self.reason)


def text_of(data: bytes) -> str:
    """The text, its lines ended by LF alone. Raises UserFileError for what is none."""
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding, "replace")
        if encoding not in ("utf-8", "utf-8-sig"):
            raise _error_after(before, f"this is no {encoding.upper()}, though the text begins like it") from None
        if any("\x7f" < char != "\ufffd" for char in data.decode(encoding, "replace")):
            raise _error_after(before, f"the byte 0x{data[error.start]:02X} is damaged UTF-8") from None
        try:
            text = data.decode("cp1252")
        except UnicodeDecodeError as other:
            reason = f"the byte 0x{data[other.start]:02X} is neither UTF-8 nor Windows-1252: save the file as UTF-8"
            raise _error_after(data[: other.start].decode("cp1252"), reason) from None
    return _newlines(text)


def known_are(name: str, known: Iterable[str]) -> str:
    """How "there is no ..." goes on: with the name that was meant, if one is like it, and with all that there are."""
    from difflib import get_close_matches

    names = list(known)
    near = get_close_matches(name.lower(), names, 1)
    return f"{f'; did you mean {near[0]!r}?' if near else '.'} There are {', '.join(names)}"


class Document:
    """JSON that a person wrote: what it says, and where.

    Raises UserFileError for what is no JSON.
    """

    __slots__ = ("_text", "value")

    def __init__(self, data: bytes) -> None:
        self._text = text_of(data)
        self.value: Any = None
        """Numbers and constants that JSON has not, and what is there twice, are found out by `read_as`."""
        try:
            self.value = self._decoded()
        except json.JSONDecodeError:
            self._text = _TRAILING_COMMA.sub(lambda match: match[1] or " " * len(match[0]), self._text)
            try:
                self.value = self._decoded()
            except json.JSONDecodeError as error:
                raise self._error_at(error.pos, _explained(self._text, error)) from None

    def read_as(self, kind: type[T]) -> T:
        """The document as a value of that type, a msgspec struct or a dataclass. Raises UserFileError."""
        try:
            self._look(self.value, msgspec.inspect.type_info(kind), ())
            return msgspec.convert(self.value, kind, strict=False)
        except RecursionError:
            raise self._error_at(0, _TOO_DEEP) from None
        except msgspec.ValidationError as error:
            found = _PATH_IN_ERROR.search(str(error))
            steps = found[1].partition("[...]")[0] if found else ""  # it does not name the keys of a dict
            path = tuple(name or int(index) for name, index in _STEP.findall(steps))
            reason = str(error)[: found.start()] if found else str(error)
            if path:
                reason = f"{path[-1]!r}: {reason}" if isinstance(path[-1], str) else reason
            raise self.error(path, reason) from None

    def error(self, path: Path, reason: str) -> UserFileError:
        """What is wrong with a part of the document, for raising. Where the path leads nowhere its last step counts
        that does not."""
        return self._error_at(self._place(path), reason)

    def _decoded(self) -> Any:
        try:
            return json.loads(
                self._text, object_pairs_hook=_object, parse_int=_whole,
                parse_constant=lambda name: _Odd(f"{name} is no number in JSON"),
            )  # fmt: skip
        except RecursionError:
            raise self._error_at(0, _TOO_DEEP) from None

    def _look(self, value: Any, kind: msgspec.inspect.Type | None, path: Path) -> None:
        """Raises UserFileError for what a parser would pass over."""
        if isinstance(value, dict):
            known: dict[str, msgspec.inspect.Type | None] | None = None
            if isinstance(kind, msgspec.inspect.UnionType):
                tagged = [each for each in kind.types if isinstance(each, msgspec.inspect.StructType) and each.tag]
                kind = next((each for each in tagged if value.get(each.tag_field) == each.tag), None)
            if isinstance(kind, msgspec.inspect.StructType | msgspec.inspect.DataclassType):
                known = {field.encode_name: field.type for field in kind.fields}
                if isinstance(kind, msgspec.inspect.StructType) and kind.tag_field:
                    known[kind.tag_field] = None
            inner = kind.value_type if isinstance(kind, msgspec.inspect.DictType) else None
            for name, each in value.items():
                if known is not None and name not in known:
                    raise self.error((*path, name), f"there is no {name!r}{known_are(name, known)}")
                self._look(each, known[name] if known is not None else inner, (*path, name))
        elif isinstance(value, list):
            inner = kind.item_type if isinstance(kind, msgspec.inspect.CollectionType) else None
            for index, each in enumerate(value):
                self._look(each, inner, (*path, index))
        elif isinstance(value, _Odd):
            raise self.error(path, value.reason)

    def _place(self, path: Path) -> int:
        """Where a part begins: a value in an object at its key, the last one if there are several."""
        text, decoder = self._text, json.JSONDecoder(parse_int=len)  # of any length

        def after_space(at: int) -> int:
            while text[at : at + 1].isspace():
                at += 1
            return at

        at = start = after_space(0)
        for step in path:
            opening = text[at : at + 1]
            if opening != ("{" if isinstance(step, str) else "["):
                return start
            found, at, index = -1, after_space(at + 1), 0
            while text[at] not in "]}":
                begin, key = at, None
                if opening == "{":
                    key, at = decoder.raw_decode(text, at)
                    at = after_space(after_space(at) + 1)  # and the colon
                if step == (index if key is None else key):
                    found, start = at, begin
                _, at = decoder.raw_decode(text, at)
                at = after_space(at)
                if text[at] == ",":
                    at = after_space(at + 1)
                index += 1
            if found < 0:
                return start
            at = found
        return start

    def _error_at(self, position: int, reason: str) -> UserFileError:
        return _error_after(self._text[:position], reason)


_TOO_DEEP = "lists and objects are nested too deeply here"
QUOTES = "'\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb`"


class _Odd:
    """What stands in the place of a value that the parser would take, though nobody can have meant it."""

    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    made = dict(pairs)
    if len(made) < len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                made[name] = _Odd(f"{name!r} is there twice: delete one of the two")
            seen.add(name)
    return made


def _whole(digits: str) -> Any:
    return int(digits) if len(digits) <= DIGITS_MAX else _Odd(f"a number with {len(digits):,} digits")


def _newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def _error_after(before: str, reason: str) -> UserFileError:
    """An error that stands behind `before`."""
    before = _newlines(before)
    return UserFileError(before.count("\n") + 1, len(before) - (before.rfind("\n") + 1) + 1, reason)


def _explained(text: str, error: json.JSONDecodeError) -> str:
    """What is wrong, for somebody who does not know JSON by heart."""
    rest = text[error.pos : error.pos + 20]
    word = _WORD.match(rest)
    if not text.strip():
        return "there is nothing in it"
    if not rest.strip():
        return "it ends in the middle: something is missing here"
    if rest[0] in QUOTES:
        return f'text stands in straight double quotes (") in JSON, not in {rest[0]}'
    if rest[0].isdigit() and re.search(r"\d,$", text[: error.pos]):
        return "a decimal number has a point in JSON, and no comma"
    if rest[0] in "/#":
        return "JSON has no comments"
    if word and (fixed := {"true": "true", "false": "false", "null": "null", "none": "null"}.get(word[0].lower())):
        return f"write {fixed} instead of {word[0]}"
    return f"this is no JSON ({error.msg})"
