"""Gives a task or a new actor its caller's settings of the standard library that change values without an error.

Role: shell, in callers and workers. The settings are the locale, and the precision, rounding and traps of `decimal`.

Rule: a call carries only a context or a category that is not the default. Otherwise the worker keeps its own, which a
setup hook or a module's import may have set.
"""

from __future__ import annotations

import decimal
import locale
import logging
from _locale import LC_ALL, setlocale
from decimal import getcontext
from functools import cache, lru_cache

from msgspec import msgpack

log = logging.getLogger("ftray.worker")

_PRECISION, _ROUNDING = 28, decimal.ROUND_HALF_EVEN
_DEFAULT = decimal.Context(traps=[decimal.DivisionByZero, decimal.InvalidOperation, decimal.Overflow])
_TRAPS = _DEFAULT.traps
_CATEGORIES = "LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"
_Decimal = tuple[int, str, tuple[str, ...]]
Saved = tuple[decimal.Context, str]
_plain_locale = ""
"""A name of the whole locale under which all of `_CATEGORIES` have their default."""


def for_call() -> bytes:
    """The encoded settings of this thread; empty if all are the defaults. A hot path."""
    global _plain_locale
    context = getcontext()
    name = setlocale(LC_ALL)
    if context.prec != _PRECISION or context.rounding != _ROUNDING or context.traps != _TRAPS:
        traps = tuple(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
        return _encoded((context.prec, context.rounding, traps), name)
    if name == _plain_locale:
        return b""
    if not (settings := _encoded(None, name)):
        _plain_locale = name
    return settings


@lru_cache(maxsize=64)
def _encoded(context: _Decimal | None, whole_locale: str) -> bytes:
    """`whole_locale` only tells the cache that a category has changed."""
    locales = {each: name for each in _CATEGORIES if (name := setlocale(getattr(locale, each))) != "C"}
    return msgpack.encode((context, locales)) if context or locales else b""


def enter(settings: bytes) -> Saved:
    """Puts a caller's settings in force, and returns the former ones. It must follow imports, which may set some."""
    saved = getcontext(), setlocale(LC_ALL)
    fields, locales = msgpack.decode(settings, type=tuple[_Decimal | None, dict[str, str]])
    if fields is not None:
        precision, rounding, traps = fields
        decimal.setcontext(decimal.Context(precision, rounding, traps=[getattr(decimal, name) for name in traps]))
    for category, name in locales.items():
        try:
            setlocale(getattr(locale, category), name)
        except locale.Error:
            _warn_of_missing(name)
    return saved


def restore(saved: Saved) -> None:
    decimal.setcontext(saved[0])
    setlocale(LC_ALL, saved[1])


def enter_for_actor(settings: bytes) -> None:
    """Also changes the context with which the actor's threads and coroutines begin."""
    enter(settings)
    for name in ("prec", "rounding", "traps"):
        setattr(decimal.DefaultContext, name, getattr(getcontext(), name))


@cache
def _warn_of_missing(name: str) -> None:
    log.warning("calls ignore their caller's locale %s, because this node lacks it. Install that locale", name)
