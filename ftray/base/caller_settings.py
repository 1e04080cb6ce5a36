"""Gives a task or a new actor its caller's settings of the standard library that change values without an error.

Role: shell, in callers and workers. The settings are the locale, and the precision, rounding and traps of `decimal`.

Rule: a call carries only a context or a category that is not the default. Otherwise the worker keeps its own, which a
setup hook or a module's import may have set. A change of the locale by native code goes unseen.
"""

from __future__ import annotations

import decimal
import locale
import logging
from _locale import LC_ALL, setlocale
from decimal import getcontext
from functools import cache

from msgspec import msgpack

log = logging.getLogger("ftray.worker")

_PRECISION, _ROUNDING = 28, decimal.ROUND_HALF_EVEN
_DEFAULT = decimal.Context(traps=[decimal.DivisionByZero, decimal.InvalidOperation, decimal.Overflow])
_TRAPS = _DEFAULT.traps
_CATEGORIES = "LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"
_Decimal = tuple[int, str, tuple[str, ...]]
_Locales = tuple[tuple[str, str], ...]
Saved = tuple[decimal.Context, str]


def _changed_locales() -> _Locales:
    return tuple((each, name) for each in _CATEGORIES if (name := setlocale(getattr(locale, each))) != "C")


def _set_locale(category: int, name: str | None = None) -> str:
    """Stands in for the function that `locale.setlocale` calls. Asking for the locale would cost each task 0.5 us."""
    global _locales
    result = setlocale(category, name)
    if name is not None:
        _locales = _changed_locales()
    return result


_locales = _changed_locales()
vars(locale)["_setlocale"] = _set_locale


def for_call() -> bytes:
    """The encoded settings of this thread; empty if all are the defaults. A hot path."""
    context = getcontext()
    if context.prec != _PRECISION or context.rounding != _ROUNDING or context.traps != _TRAPS:
        traps = tuple(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
        return msgpack.encode(((context.prec, context.rounding, traps), _locales))
    return msgpack.encode((None, _locales)) if _locales else b""


def enter(settings: bytes) -> Saved:
    """Puts a caller's settings in force, and returns the former ones. It must follow imports, which may set some."""
    saved = getcontext(), setlocale(LC_ALL)
    fields, locales = msgpack.decode(settings, type=tuple[_Decimal | None, _Locales])
    if fields is not None:
        precision, rounding, traps = fields
        decimal.setcontext(decimal.Context(precision, rounding, traps=[getattr(decimal, name) for name in traps]))
    for category, name in locales:
        try:
            _set_locale(getattr(locale, category), name)
        except locale.Error:
            _warn_of_missing(name)
    return saved


def restore(saved: Saved) -> None:
    decimal.setcontext(saved[0])
    if setlocale(LC_ALL) != saved[1]:
        _set_locale(LC_ALL, saved[1])


def enter_for_actor(settings: bytes) -> None:
    """Also changes the context with which the actor's threads and coroutines begin."""
    enter(settings)
    for name in ("prec", "rounding", "traps"):
        setattr(decimal.DefaultContext, name, getattr(getcontext(), name))


@cache
def _warn_of_missing(name: str) -> None:
    log.warning("calls ignore their caller's locale %s, because this node lacks it. Install that locale", name)
