"""Splits a line of output into its shape and its values.

Role: pure. "total 30 after 1.2 s" has the shape "total _ after _" and the values "30" and "1.2 s". Values are numbers,
durations, ids and paths. Lines of one shape form a table, whose columns `template.py` compares one by one.

Rule: the items of lists, sets and dicts are sorted, because programs fill them in the order in which tasks finish.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import NamedTuple

HOLE = "\0"
"""Stands for a value in a shape."""
DEPTH_MAX = 16
"""Lines with deeper brackets are not sorted."""

_UNITS_S = {
    "ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "msec": 1e-3, "milliseconds": 1e-3, "s": 1.0, "sec": 1.0,
    "secs": 1.0, "second": 1.0, "seconds": 1.0, "min": 60.0, "minutes": 60.0,
}  # fmt: skip
_NUMBER = r"-?(?:\d{1,3}(?:,\d{3})++(?=[ .a-zA-Z]|$)|\d++)(?:\.\d++)?(?:[eE][-+]?\d++)?"
_VALUE = (
    r"(?<![\w/])(?:/[\w.\-]++){2,}+"
    r"|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    r"|\b\d\d?:\d\d(?::\d\d)?(?:\.\d++)?"
    rf"|(?<![\w.]){_NUMBER}(?: ?(?:{'|'.join(_UNITS_S)}))?(?!\w)"
    r"|\b[^\W\d]*+\d\w*+|\b[a-f]{6,}+\b"
)
_VALUES = re.compile(f"({_VALUE})")
_WORDS = re.compile(rf"({_VALUE}|\w++)")
_PLAIN_NUMBER = re.compile(_NUMBER)
_DURATION = re.compile(rf"({_NUMBER}) ?({'|'.join(_UNITS_S)})")
_CLOCK = re.compile(r"(?:0?0:)?(\d\d):(\d\d(?:\.\d+)?)")
_TIME_LABEL = re.compile(
    r"(?:took|elapsed|duration|time|latency|seconds|secs|wall|_s|(?P<ms>_ms|millis))\W{0,4}$", re.IGNORECASE
)
_ACCIDENT_LABEL = re.compile(r"(?:\bpid|throughput|speedup|per_s(?:ec|econd)?)\W{0,4}$", re.IGNORECASE)
_PROCESSES = r"(?:workers|(?:worker )?process(?:es|\(es\))|worker\(s\)|pids)"
_PROCESSES_BEFORE = re.compile(rf"\b{_PROCESSES}(?: used| seen)?[:= ]{{1,3}}$", re.IGNORECASE)
_PROCESSES_AFTER = re.compile(rf" (?:distinct |different |unique )?{_PROCESSES}(?!\w)", re.IGNORECASE)
_NODES_USED = re.compile(r"\bnodes used[:= ]{1,3}$", re.IGNORECASE)
_ON = re.compile(r"\b(?:on|across) $")
_NODES = re.compile(r" (?:distinct |different )?node(?:s\b|\(s\))")
"""Together with `_ON`, matches "on 3 nodes". A bare number of nodes may be that of a graph, and so a result."""
_KEY_BEFORE = re.compile(r"[{,] ?['\"]?$")
_KEY_AFTER = re.compile(r"['\"]?: ")
_PROCESS_WORD = re.compile(r"(?<![a-z])(?:pids?|workers?|process(?:es)?|nodes?)(?![a-z])", re.IGNORECASE)
_RECOVERY_WORD = re.compile(
    r"(?<![a-z])(?:retr(?:y|ie)|attempt|restart|reconstruct|recover|resum|incarnation|duplicate)", re.IGNORECASE
)
_WORD = re.compile(r"[^\W\d]++")
_RATE = re.compile(r" ?\w{0,20} ?(?:/ ?s(?:ec|econd)?|per sec(?:ond)?)\b")
_BRACKETS = re.compile(r"([\[\]{}(),])")
_CLOSING = {"[": "]", "{": "}", "(": ")"}


class Row(NamedTuple):
    """A line, taken apart."""

    shape: str
    values: tuple[str, ...]
    line: str
    order: tuple[int, ...] = ()
    """How the line's items were moved to sort them."""


def row_of(line: str, words: bool = False) -> Row:
    """Splits a line into its shape and its values. With `words`, each word is a value too. Padding and a trailing comma
    are ignored."""
    text = " ".join(line.replace(HOLE, "\\0").split()).removesuffix(",")
    parts = (_WORDS if words else _VALUES).split(text)
    row = Row(HOLE.join(parts[::2]).replace(f"= {HOLE}", f"={HOLE}"), tuple(parts[1::2]), line)
    return _sorted(row) if "," in text and ("[" in text or "{" in text) else row


def pattern_of(shape: str, names: Container[int]) -> re.Pattern[str]:
    """Matches the lines of a shape, with any word in the columns `names`: a random name need not have a digit."""
    *texts, last = map(re.escape, shape.split(HOLE))
    holes = [r"([\w\-]++)" if column in names else f"((?>{_VALUE}))" for column in range(len(texts))]
    return re.compile("".join(text + hole for text, hole in zip(texts, holes, strict=True)) + last)


_Item = tuple[list[str], list[str]]
"""The pieces of an item's shape, and its values."""


def _sorted(row: Row) -> Row:
    stack: list[tuple[str, list[_Item]]] = [("", [([], [])])]
    order: list[int] = []
    taken = 0
    for piece in _BRACKETS.split(row.shape):
        opening, items = stack[-1]
        if piece in _CLOSING:
            if len(stack) > DEPTH_MAX:
                return row
            stack.append((piece, [([], [])]))
        elif opening and piece == ",":
            items.append(([], []))
        elif opening and piece == _CLOSING[opening]:
            stack.pop()
            whole = [("".join(pieces).strip(), values, index) for index, (pieces, values) in enumerate(items)]
            if opening != "(":
                whole.sort(key=lambda item: (item[0], [_sort_key(value) for value in item[1]]))
                order += [index for _, _, index in whole]
            pieces, values = stack[-1][1][-1]
            pieces.append(opening + ", ".join(shape for shape, _, _ in whole) + piece)
            values += [value for _, each, _ in whole for value in each]
        else:
            holes = piece.count(HOLE)
            items[-1][0].append(piece)
            items[-1][1].extend(row.values[taken : taken + holes])
            taken += holes
    if len(stack) > 1:
        return row
    pieces, values = stack[0][1][0]
    return Row("".join(pieces), tuple(values), row.line, tuple(order))


def _sort_key(value: str) -> tuple[float, str]:
    return number_of(value) or 0.0, value


def number_of(value: str) -> float | None:
    """Converts a value to a float; None if it is not a plain number."""
    return float(value.replace(",", "")) if _PLAIN_NUMBER.fullmatch(value) else None


def words_of(line: str) -> frozenset[str]:
    """The words of a line that are not values."""
    return frozenset(_WORD.findall(row_of(line).shape))


def is_about_processes(line: str) -> bool:
    return _PROCESS_WORD.search(line) is not None


def is_about_recovery(line: str) -> bool:
    """Whether a line tells of retries or restarts, and so changes with a fault in a correct program too."""
    return _RECOVERY_WORD.search(line) is not None


def counts_processes(before: str, value: str, after: str) -> bool:
    """Whether the text around a value says that it is a number of workers or nodes, which a death changes."""
    before = before[-32:]
    nodes = _NODES_USED.search(before) or (_ON.search(before) and _NODES.match(after))
    return value.isdecimal() and bool(nodes or _PROCESSES_BEFORE.search(before) or _PROCESSES_AFTER.match(after))


def is_key(before: str, after: str) -> bool:
    """Whether the text around a value makes it a key of a dict, and the next value the key's own."""
    return bool(_KEY_BEFORE.search(before[-3:]) and _KEY_AFTER.fullmatch(after))


def is_timing(before: str, value: str, after: str, duration_s: float) -> bool:
    """Whether the text around a value says that it measures the run itself. A duration that is longer than the run is
    one of the program's results. `duration_s` is 0 if it is unknown."""
    if _ACCIDENT_LABEL.search(before[-24:]) or _RATE.match(after):
        return True
    if found := _DURATION.fullmatch(value):
        seconds = float(found[1].replace(",", "")) * _UNITS_S[found[2]]
    elif found := _CLOCK.fullmatch(value):
        seconds = int(found[1]) * 60 + float(found[2])
    elif (found := _TIME_LABEL.search(before[-24:])) and (number := number_of(value)) is not None:
        seconds = number / 1000 if found["ms"] else number
    else:
        return False
    return not duration_s or seconds <= duration_s + 1
