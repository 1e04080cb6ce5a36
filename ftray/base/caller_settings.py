"""Gives a task or a new actor its caller's settings of the standard library that change values without an error.

Role: shell, in callers and workers. The settings are the locale, and the precision, rounding and traps of `decimal`.

Rule: a call carries only the fields and categories that are not the default. The worker keeps its own others, which a
setup hook or a module's import may have set. A change of the locale by native code goes unseen.
"""

from __future__ import annotations

import decimal
import locale
import logging
from _locale import setlocale
from decimal import getcontext
from functools import cache
from typing import Any

from msgspec import msgpack

log = logging.getLogger("ftray.worker")

_PRECISION, _ROUNDING = 28, decimal.ROUND_HALF_EVEN
_TRAPPED = decimal.DivisionByZero, decimal.InvalidOperation, decimal.Overflow
_DEFAULT = decimal.Context(_PRECISION, _ROUNDING, traps=list(_TRAPPED))
_TRAPS = _DEFAULT.traps
_CATEGORIES = "LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"
Settings = dict[str, Any]
"""By the name of a field of the context, or of a category."""


def _fields_of(context: decimal.Context) -> Settings:
    traps = [signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped]
    return {"prec": context.prec, "rounding": context.rounding, "traps": traps}


def _changed_locales() -> Settings:
    return {each: name for each in _CATEGORIES if (name := setlocale(getattr(locale, each))) != "C"}


def _set_locale(category: int, name: str | None = None) -> str:
    """Stands in for the function that `locale.setlocale` calls. Asking for the locale would cost each task 0.5 us."""
    global _locales
    result = setlocale(category, name)
    if name is not None:
        _locales = _changed_locales()
    return result


_DEFAULT_FIELDS = _fields_of(_DEFAULT)
_locales = _changed_locales()
vars(locale)["_setlocale"] = _set_locale


def for_call() -> bytes:
    """The encoded settings of this thread; empty if all are the defaults. A hot path."""
    context = getcontext()
    if not _locales and context.prec == _PRECISION and context.rounding == _ROUNDING and context.traps == _TRAPS:
        return b""
    changed = {name: value for name, value in _fields_of(context).items() if value != _DEFAULT_FIELDS[name]}
    return msgpack.encode(changed | _locales)


def enter(settings: bytes) -> Settings:
    """Puts a caller's settings in force, and returns those that they replace. It must follow the imports."""
    wanted = msgpack.decode(settings, type=Settings)
    fields = _fields_of(getcontext())
    replaced = {name: fields[name] if name in fields else _locales.get(name, "C") for name in wanted}
    restore(wanted)
    return replaced


def restore(settings: Settings) -> None:
    context = getcontext()
    for name, value in settings.items():
        if name == "traps":
            context.traps = {signal: signal.__name__ in value for signal in context.traps}
        elif name not in _CATEGORIES:
            setattr(context, name, value)
        else:
            try:
                _set_locale(getattr(locale, name), value)
            except locale.Error:
                _warn_of_missing(value)


def enter_for_actor(settings: bytes) -> None:
    """Also changes the context with which the actor's threads and coroutines begin."""
    enter(settings)
    for name in _DEFAULT_FIELDS:
        setattr(decimal.DefaultContext, name, getattr(getcontext(), name))


@cache
def _warn_of_missing(name: str) -> None:
    log.warning("calls ignore their caller's locale %s, because this node lacks it. Install that locale", name)
