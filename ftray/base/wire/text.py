"""Formats text for display: escapes user-chosen names, counts and lists things, and decides whether to use colours.

Role: pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

_CONTROL = r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]"


def visible(text: str, chars_max: int = 0) -> str:
    """Escapes non-printable characters (newlines, cursor movement, colours) and truncates to `chars_max`."""
    if chars_max and len(text) > chars_max:
        text = text[: chars_max - 3] + "..."
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def plain(text: str) -> str:
    """Escapes what would control a terminal; newlines and tabs stay."""
    import re  # `init` imports this module before it starts the node.

    return re.sub(_CONTROL, lambda match: ascii(match[0])[1:-1], text.replace("\r\n", "\n"))


def one_line(text: str) -> str:
    """Joins the lines of a message, for a cell or a headline."""
    return " ".join(text.split())


def last_drawn(text: str) -> str:
    """Leaves the last state of each line that a progress bar has redrawn with carriage returns."""
    return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in text.split("\n"))


def colours_wanted(environment: Mapping[str, str]) -> bool | None:
    """Whether the usual variables enable colours; None if that depends on the output being a terminal."""
    if environment.get("NO_COLOR"):
        return False
    if environment.get("FORCE_COLOR"):
        return True
    return False if environment.get("TERM") == "dumb" else None


def shown(text: str) -> str:
    """Replaces invalid UTF-8 with replacement characters, for display."""
    return text if is_text(text) else text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def is_text(text: str) -> bool:
    """Whether the string can be encoded as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def counted(number: int, noun: str, plural: str = "") -> str:
    """A number with its noun: "1 file", "1,200 files"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def listed(names: Sequence[str], count_max: int) -> str:
    """The first names, and how many are left out: "a, b and 3 more"."""
    return ", ".join(names[:count_max]) + (f" and {len(names) - count_max:,} more" if len(names) > count_max else "")
