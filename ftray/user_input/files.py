"""Reads text and JSON files that users wrote or saved with any program.

Role: pure. Takes bytes and returns text or a validated value; errors give the line and column. Every command and
function reads user files through this module, so all read them alike.

Rules
- A byte-order mark gives the encoding, as do the NULs of UTF-16 and UTF-32 without one. Other files are UTF-8 or, from
  older programs, Windows-1252. A mix of multibyte UTF-8 and invalid bytes is rejected as damaged.
- Lines end with LF, CRLF or CR.
- Trailing commas, quoted numbers and integers written as 3.0 are accepted. Unknown and duplicate keys are errors,
  because they would silently change the meaning.

Rejected: guessing among legacy encodings (a wrong guess is worse than none); our own JSON parser that tracks positions
(slower; positions are looked up only on errors); JSON5 (other tools for such files reject comments and bare keys).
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
"""More digits than any machine number has."""

_TRAILING_COMMA = re.compile(r'("(?:[^"\\]++|\\.)*+(?:"|\Z))|(?<=[\w"\]}])\s*+,(?=\s*[\]}])', re.DOTALL)
"""Matches a quoted string, to skip it, or a trailing comma."""
_WORD = re.compile(r"[^\W\d_]+")
_PATH_IN_ERROR = re.compile(r" - at `\$(.*)`$", re.DOTALL)
"""How msgspec reports the location of an error."""
_STEP = re.compile(r"\.([^.\[]+)|\[(\d+)\]")


class UserFileError(ValueError):
    """An error in a text. The message starts with the position, so that a file name can be prepended."""

    def __init__(self, line: int, column: int, reason: str) -> None:
        super().__init__(f"line {line}, column {column}: {reason}")
        self.line = line
        """Starts at 1, like `column`."""
        self.column = column
        self.reason = reason

    def __reduce__(self) -> tuple[type[UserFileError], tuple[int, int, str]]:
        return type(self), (self.line, self.column, self.reason)


def text_of(data: bytes) -> str:
    """Decodes the text, with LF line endings. Raises UserFileError if it is not text."""
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding, "replace")
        if encoding not in ("utf-8", "utf-8-sig"):
            raise _error_after(
                before, f"invalid {encoding.upper()}, although the file begins with its byte order mark"
            ) from None
        if any("\x7f" < char != "\ufffd" for char in data.decode(encoding, "replace")):
            raise _error_after(before, f"the byte 0x{data[error.start]:02X} is invalid UTF-8") from None
        try:
            text = data.decode("cp1252")
        except UnicodeDecodeError as other:
            reason = f"the byte 0x{data[other.start]:02X} is neither UTF-8 nor Windows-1252: save the file as UTF-8"
            raise _error_after(data[: other.start].decode("cp1252"), reason) from None
    return _newlines(text)


def suggest_names(name: str, known: Iterable[str]) -> str:
    """Completes "there is no ..." with the closest known name, if any, and the list of all names."""
    from difflib import get_close_matches

    names = list(known)
    near = get_close_matches(name.lower(), names, 1)
    return f"{f'; did you mean {near[0]!r}?' if near else '.'} Choose from {', '.join(names)}"


class Document:
    """A user's JSON document, with position lookup. Raises UserFileError for invalid JSON."""

    __slots__ = ("_text", "value")

    def __init__(self, data: bytes) -> None:
        self._text = text_of(data)
        try:
            self.value: Any = self._decoded()
            """The decoded document. `read_as` reports invalid numbers, non-JSON constants and duplicate keys."""
        except json.JSONDecodeError:
            self._text = _TRAILING_COMMA.sub(lambda match: match[1] or " " * len(match[0]), self._text)
            try:
                self.value = self._decoded()
            except json.JSONDecodeError as error:
                raise self._error_at(error.pos, _explained(self._text, error)) from None

    def read_as(self, kind: type[T]) -> T:
        """The document as a value of that type, a msgspec struct or a dataclass. Raises UserFileError."""
        try:
            self._find_invalid(self.value, msgspec.inspect.type_info(kind), ())
            return msgspec.convert(self.value, kind, strict=False)
        except RecursionError:
            raise self._error_at(0, _TOO_DEEP) from None
        except msgspec.ValidationError as error:
            found = _PATH_IN_ERROR.search(str(error))
            steps = found[1].partition("[...]")[0] if found else ""  # msgspec does not name dict keys
            path = tuple(name or int(index) for name, index in _STEP.findall(steps))
            reason = str(error)[: found.start()] if found else str(error)
            if path and isinstance(path[-1], str):
                reason = f"{path[-1]!r}: {reason}"
            raise self.error(path, reason) from None

    def error(self, path: Path, reason: str) -> UserFileError:
        """Builds an error for a part of the document, located at the deepest step of `path` that exists."""
        return self._error_at(self._position(path), reason)

    def _decoded(self) -> Any:
        try:
            return json.loads(
                self._text,
                object_pairs_hook=_object,
                parse_int=_integer,
                parse_constant=lambda name: _Invalid(f"{name} is not a valid JSON number"),
            )
        except RecursionError:
            raise self._error_at(0, _TOO_DEEP) from None

    def _find_invalid(self, value: Any, kind: msgspec.inspect.Type | None, path: Path) -> None:
        """Raises UserFileError for mistakes that a parser would accept."""
        if isinstance(value, dict):
            known = _fields_of(value, kind)
            inner = kind.value_type if isinstance(kind, msgspec.inspect.DictType) else None
            for name, each in value.items():
                if known is not None and name not in known:
                    raise self.error((*path, name), f"there is no {name!r}{suggest_names(name, known)}")
                self._find_invalid(each, known[name] if known is not None else inner, (*path, name))
        elif isinstance(value, list):
            inner = kind.item_type if isinstance(kind, msgspec.inspect.CollectionType) else None
            for index, each in enumerate(value):
                self._find_invalid(each, inner, (*path, index))
        elif isinstance(value, _Invalid):
            raise self.error(path, value.reason)

    def _position(self, path: Path) -> int:
        """The offset of a part. An object member starts at its key, the last one if duplicated."""
        # accepts any length
        text = self._text
        decoder = json.JSONDecoder(parse_int=len)

        def after_space(at: int) -> int:
            while text[at : at + 1].isspace():
                at += 1
            return at

        at = start = after_space(0)
        for step in path:
            opening = text[at : at + 1]
            if opening != ("{" if isinstance(step, str) else "["):
                return start
            found = -1
            at = after_space(at + 1)
            index = 0
            while text[at] not in "]}":
                begin = at
                key = None
                if opening == "{":
                    key, at = decoder.raw_decode(text, at)
                    at = after_space(after_space(at) + 1)  # and the colon
                if step == (index if key is None else key):
                    found = at
                    start = begin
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


def _fields_of(
    table: dict[str, Any], kind: msgspec.inspect.Type | None
) -> dict[str, msgspec.inspect.Type | None] | None:
    """The keys that a table of this type may have, with their types; None if the type does not fix its keys."""
    if isinstance(kind, msgspec.inspect.UnionType):
        tagged = [each for each in kind.types if isinstance(each, msgspec.inspect.StructType) and each.tag]
        kind = next((each for each in tagged if table.get(each.tag_field or "") == each.tag), None)
    if not isinstance(kind, msgspec.inspect.StructType | msgspec.inspect.DataclassType):
        return None
    fields: dict[str, msgspec.inspect.Type | None] = {field.encode_name: field.type for field in kind.fields}
    if isinstance(kind, msgspec.inspect.StructType) and kind.tag_field:
        fields[kind.tag_field] = None
    return fields


_TOO_DEEP = "lists and objects are nested too deeply here"
QUOTES = "'\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb`"


class _Invalid:
    """A placeholder for a value that the parser accepts but that must be a mistake."""

    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    made = dict(pairs)
    if len(made) < len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                made[name] = _Invalid(f"{name!r} appears twice: delete one")
            seen.add(name)
    return made


def _integer(digits: str) -> Any:
    return int(digits) if len(digits) <= DIGITS_MAX else _Invalid(f"a number with {len(digits):,} digits")


def _newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def _error_after(before: str, reason: str) -> UserFileError:
    """An error at the position after `before`."""
    before = _newlines(before)
    return UserFileError(before.count("\n") + 1, len(before) - (before.rfind("\n") + 1) + 1, reason)


def _explained(text: str, error: json.JSONDecodeError) -> str:
    """Explains a syntax error to a user who is not a JSON expert."""
    rest = text[error.pos : error.pos + 20]
    word = _WORD.match(rest)
    if not text.strip():
        return "the file is empty"
    if not rest.strip():
        return "unexpected end of the file"
    if rest[0] in QUOTES:
        return f'JSON strings need straight double quotes ("), not {rest[0]}'
    if rest[0].isdigit() and re.search(r"\d,$", text[: error.pos]):
        return "JSON numbers use a decimal point, not a comma"
    if rest[0] in "/#":
        return "JSON has no comments"
    if word and (fixed := {"true": "true", "false": "false", "null": "null", "none": "null"}.get(word[0].lower())):
        return f"write {fixed} instead of {word[0]}"
    return f"invalid JSON ({error.msg})"
