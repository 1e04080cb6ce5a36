"""What a program has set in its interpreter by the time of `init`, and what its workers therefore begin with.

Role: shell, in drivers and workers. It has the settings of the standard library that change values without an error.
A module that the program has not imported has its defaults, so neither side imports it.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import Any

from ftray.base.origins import loaded_attribute
from ftray.base.wire.values import ProgramState

log = logging.getLogger("ftray.worker")

_DECIMAL_DEFAULTS = {
    "prec": 28,
    "rounding": "ROUND_HALF_EVEN",
    "Emin": -999_999,
    "Emax": 999_999,
    "capitals": 1,
    "clamp": 0,
    "traps": ["DivisionByZero", "InvalidOperation", "Overflow"],
}
_CATEGORIES = "LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"

changed: dict[str, object] = {}
"""The settings of this process's job that are not the defaults, by their names in messages."""


def capture() -> ProgramState:
    argv = tuple(os.fsencode(str(each)) for each in sys.argv)
    state = ProgramState(argv, _decimal_changes(), _locale_changes())
    _note(state)
    return state


def _note(state: ProgramState) -> None:
    settings = {"the decimal context": state.decimal, "the locale": state.locales}
    changed.clear()
    changed.update((name, value) for name, value in settings.items() if value)


def _decimal_changes() -> dict[str, Any]:
    if (getcontext := loaded_attribute("decimal", "getcontext")) is None:
        return {}
    context = getcontext()
    fields = {name: getattr(context, name) for name in _DECIMAL_DEFAULTS}
    fields["traps"] = sorted(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
    return {} if fields == _DECIMAL_DEFAULTS else fields


def _locale_changes() -> dict[str, str]:
    if (setlocale := loaded_attribute("locale", "setlocale")) is None:
        return {}
    locales = {name: setlocale(loaded_attribute("_locale", name)) for name in _CATEGORIES}
    return {name: value for name, value in locales.items() if value != "C"}


def apply(state: ProgramState) -> None:
    if state.argv:
        sys.argv[:] = map(os.fsdecode, state.argv)
    if state.decimal:
        _set_decimal(state.decimal)
    if state.locales:
        _set_locales(state.locales)
    _note(state)


def _set_decimal(fields: dict[str, Any]) -> None:
    import decimal

    fields = fields | {"traps": [getattr(decimal, name) for name in fields["traps"]]}
    context = decimal.Context(**fields)
    decimal.setcontext(context)
    for name in fields:  # Other threads, and the calls of an async actor, begin with a copy of this one.
        setattr(decimal.DefaultContext, name, getattr(context, name))


def _set_locales(locales: dict[str, str]) -> None:
    import locale

    for category, name in locales.items():
        try:
            locale.setlocale(getattr(locale, category), name)
        except locale.Error:
            log.warning("tasks ignore the program's %s, as this node lacks the locale %s. Install it", category, name)
