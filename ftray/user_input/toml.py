"""Reads users' TOML files, with validation and error positions as in `files.py`.

Role: pure. The standard library parses. Positions are looked up only on errors.

Rejected: a parser that tracks positions, such as tomlkit (a dependency only for error messages).
"""

from __future__ import annotations

import re
import tomllib

from ftray.user_input.files import QUOTES, Document, Path, text_of

_POSITION = re.compile(r" \(at line (\d+), column (\d+)\)$")
_NOT_KEYS = re.compile(
    r'"""(?:[^\\]|\\.)*?"""|\'\'\'.*?\'\'\'|"(?:[^"\\\n]|\\.)*"(?=\s*(?:$|[,\]}#]))|\'[^\'\n]*\'(?=\s*(?:$|[,\]}#]))|#[^\n]*',
    re.DOTALL | re.MULTILINE,
)
"""Matches comments and string values, whose contents may look like keys or headings."""
_LINE = re.compile(
    r"""^[ \t]*(?:(\[\[?)[ \t]*([^\]\n]+?)[ \t]*\]\]?|((?:[\w.-]|"[^"\n]*"|'[^'\n]*')+)[ \t]*=)""", re.MULTILINE
)
_INNER = re.compile(r"""[{,]\s*([\w-]+|"[^"\n]*"|'[^'\n]*')\s*=""")
_SKIPPED = r"""'''.*?(?:'''|\Z)|"{3}(?:[^\\]|\\.)*?(?:"{3}|\Z)|#[^\n]*+"""
_STRING = r""""(?:[^"\\\n]|\\.)*+"?|'[^'\n]*+'?"""
_PART = rf"(?:[\w-]++|{_STRING})"
_EXCESSES = [
    (re.compile(rf"{_SKIPPED}|(?P<excess>{excess})|{_PART}", re.DOTALL), reason)
    for excess, reason in (
        (r"-?(?:0x[\w]{61}|(?:0[ob])?[\d_]{101})", "this number has too many digits"),
        (rf"(?:{_PART}[ \t]*+\.[ \t]*+){{32}}", "this key has more than 32 parts"),
    )
]
"""What the parser or a conversion would choke on. Strings and comments match too, so that they are skipped."""


class TomlDocument(Document):
    """A `Document` in TOML. Raises UserFileError for invalid TOML."""

    __slots__ = ()

    def __init__(self, data: bytes) -> None:
        self._text = text_of(data)
        for pattern, reason in _EXCESSES:
            for match in pattern.finditer(self._text):
                if match["excess"]:
                    raise self._error_at(match.start(), reason)
        try:
            self.value = tomllib.loads(self._text)
        except tomllib.TOMLDecodeError as error:
            reason = str(error)
            found = _POSITION.search(reason)
            at = len(self._text.rstrip())
            if found:
                lines = self._text.split("\n")
                at = sum(len(line) + 1 for line in lines[: int(found[1]) - 1]) + int(found[2]) - 1
                reason = reason[: found.start()]
            raise self._error_at(at, _explained(self._text, at, reason)) from None
        except RecursionError:
            raise self._error_at(0, "lists and tables are nested too deeply here") from None

    def _position(self, path: Path) -> int:
        """The offset of a part: its key, or the heading of its table."""
        text = _NOT_KEYS.sub(lambda match: re.sub(r"[^\n]", " ", match[0]), self._text)
        table: Path = ()
        arrays: dict[Path, int] = {}
        best = 0
        place = 0
        for match in _LINE.finditer(text):
            if match[1]:
                table = _names(match[2])
                if match[1] == "[[":
                    arrays[table] = arrays.get(table, -1) + 1
                here = _indexed(table, arrays)
                start = match.start(1)
            else:
                here = (*_indexed(table, arrays), *_names(match[3]))
                start = match.start(3)
            common = next((at for at, (a, b) in enumerate(zip(here, path)) if a != b), min(len(here), len(path)))
            if common == min(len(here), len(path)) and common > best:
                best = common
                place = start
                if not match[1]:
                    end = text.find("\n", match.end())
                    for inner in _INNER.finditer(text, match.end(), end if end >= 0 else len(text)):
                        if _names(inner[1]) == path[common : common + 1]:
                            place = inner.start(1)
        return place


def _explained(text: str, at: int, reason: str) -> str:
    """Explains a syntax error to a user who is not a TOML expert."""
    rest = text[at : at + 20]
    if rest[:1] in set(QUOTES) - {"'"}:
        return f'TOML strings need straight quotes ("), not {rest[0]}'
    if rest[:1].isspace() and not rest[0].isascii():
        return f"this is the special space U+{ord(rest[0]):04X}, which TOML does not allow: type a plain space"
    if re.search(r"=\s*[+-]?\d+$", text[:at]) and re.match(r",\d", rest):
        return "TOML numbers use a decimal point, not a comma"
    word = re.match(r"[^\W\d][\w.-]*", rest)
    if word and re.search(r"[=\[,]\s*$", text[:at]):
        if word[0].lower() in ("true", "false"):
            return f"write {word[0].lower()} instead of {word[0]}"
        return f'TOML strings need quotes: "{word[0]}"'
    return f"invalid TOML: {reason[:1].lower()}{reason[1:]}"


def _names(dotted: str) -> tuple[str, ...]:
    return tuple(name.strip().strip("\"'") for name in re.findall(r"""[^."']+|"[^"]*"|'[^']*'""", dotted))


def _indexed(table: Path, arrays: dict[Path, int]) -> Path:
    """The path to a table, with the index in each enclosing array of tables."""
    path: Path = ()
    for end in range(1, len(table) + 1):
        path = (*path, table[end - 1])
        if table[:end] in arrays:
            path = (*path, arrays[table[:end]])
    return path
