"""The check by which a benchmark's program shows that its result is right."""

from __future__ import annotations


class WrongResultError(Exception):
    """A benchmark's program has computed a wrong result."""


def check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise WrongResultError(f"{what}: found {found!r:.300}, but expected {expected!r:.300}")
