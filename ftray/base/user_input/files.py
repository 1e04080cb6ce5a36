"""Reads the text and JSON files that users write.

Role: pure. Takes bytes and returns text or a validated value. Every command and function reads user files through this
module, so all read them alike.

Rules
- A file is UTF-8, UTF-16 or UTF-32, as the standard library detects it. Lines end with LF, CRLF or CR.
- An error of encoding or syntax names its line, and a wrong value names its key.
- Unknown and duplicate keys are errors, because they would silently change the meaning.

Rejected: falling back to a legacy encoding (it misreads all the others); repairing JSON (other tools reject such a
file); finding the line of a key (it takes a second parser).
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, NoReturn

import msgspec

Path = tuple[str | int, ...]
"""Keys and indexes that lead from the whole document to a part of it."""

DEPTH_MAX = 100
INTEGER_BITS_MAX = 1000
"""A larger integer could not be converted to a float."""
_TOO_DEEP = f"the values are nested too deeply: the limit is {DEPTH_MAX} levels"


class UserFileError(ValueError):
    """A mistake in a file. The caller prepends the file's name to the message."""


def error_at(path: Path, reason: str) -> UserFileError:
    """An error that names a part of a document, such as `faults[2].kind`."""
    place = "".join(f"[{step}]" if isinstance(step, int) else f".{_key_text(step)}" for step in path)
    return UserFileError(f"{place.removeprefix('.')}: {reason}" if path else reason)


def _key_text(key: str) -> str:
    return key[:80] if key.replace("-", "_").isidentifier() else json.dumps(key[:80])


def text_of(data: bytes) -> str:
    """Decodes the text, with LF line endings. Raises UserFileError for another encoding."""
    encoding = json.detect_encoding(data)
    try:
        return _newlines(data.decode(encoding))
    except UnicodeDecodeError as error:
        line = _newlines(error.object[: error.start].decode(encoding)).count("\n") + 1
        raise UserFileError(f"line {line} is not valid UTF-8 or UTF-16: save the file as UTF-8") from None


def _newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def suggest_names(name: str, known: Iterable[str]) -> str:
    """Completes "there is no ..." with the closest known name, if any, and the list of all names."""
    from difflib import get_close_matches

    names = list(known)
    near = get_close_matches(name.lower(), names, 1)
    return f"{f'; did you mean {near[0]!r}?' if near else '.'} Choose from {', '.join(names)}"


class Document:
    """A user's JSON document. Raises UserFileError if it is invalid."""

    FORMAT = "JSON"

    def __init__(self, data: bytes) -> None:
        text = text_of(data)
        try:
            self.value: Any = self._parse(text)
        except ValueError as error:
            raise UserFileError(f"invalid {self.FORMAT}: {error}") from None
        except RecursionError:
            raise UserFileError(_TOO_DEEP) from None
        _check(self.value, None, ())

    def _parse(self, text: str) -> Any:
        return json.loads(text, object_pairs_hook=_without_duplicates, parse_constant=_refuse_constant)

    def read_as[T](self, kind: type[T]) -> T:
        """The document as a value of that type, a msgspec struct or a dataclass. Raises UserFileError."""
        _check(self.value, msgspec.inspect.type_info(kind), ())
        try:
            return msgspec.convert(self.value, kind, strict=False)
        except msgspec.ValidationError as error:
            raise UserFileError(str(error)) from None


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    table: dict[str, Any] = {}
    for name, value in pairs:
        if name in table:
            raise ValueError(f"the key {name!r:.100} appears twice in one object: delete one")
        table[name] = value
    return table


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")


def _check(value: Any, kind: msgspec.inspect.Type | None, path: Path) -> None:
    """Raises UserFileError for keys that `kind` lacks, and for values that are too deep or too large to handle."""
    if len(path) > DEPTH_MAX:
        raise error_at(path[:1], _TOO_DEEP)
    if isinstance(value, dict):
        known = _fields_of(value, kind)
        inner = kind.value_type if isinstance(kind, msgspec.inspect.DictType) else None
        for name, each in value.items():
            if known is not None and name not in known:
                raise error_at(path, f"there is no {name!r:.100}{suggest_names(name, known)}")
            _check(each, known[name] if known is not None else inner, (*path, name))
    elif isinstance(value, list):
        inner = kind.item_type if isinstance(kind, msgspec.inspect.CollectionType) else None
        for index, each in enumerate(value):
            _check(each, inner, (*path, index))
    elif isinstance(value, int) and value.bit_length() > INTEGER_BITS_MAX:
        raise error_at(path, "this number has too many digits")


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
