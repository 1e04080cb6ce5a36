"""Gives the keywords of a call to the validators that would see them at run time.

Role: checks. Each keyword is validated by itself, so that all failures are found, each at its own line.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import ftray
from ftray.api.calls import options
from ftray.compat.check.values import UNKNOWN, Place, Remote, Table, Value, plain
from ftray.driver.init_types import check_names
from ftray.exceptions import RuntimeEnvSetupError, did_you_mean
from ftray.runtime_env import FIELDS, RuntimeEnv

Failures = Iterator[tuple[Place, Exception]]
KNOWN_OPTIONS = {
    Remote.FUNCTION: options.TASK_OPTIONS,
    Remote.CLASS: options.ACTOR_OPTIONS,
    Remote.EITHER: options.TASK_OPTIONS | options.ACTOR_OPTIONS,
    Remote.METHOD: options.DECLARED_METHOD_OPTIONS,
}


def of_options(keywords: Table, receiver: Remote | None) -> Failures:
    """Checks the options of a task or actor. An unknown receiver may have options of its own, as Serve's handles do."""
    kind = receiver or Remote.EITHER
    known = KNOWN_OPTIONS[kind]
    for name, (place, value) in keywords.entries.items():
        given = plain(value)
        if name == "runtime_env":
            yield from of_environment(value)
        elif name in options.UNSUPPORTED or (receiver and (given is not UNKNOWN or name not in known)):
            yield from _failure(place, options.check_options, {name: given}, known, kind.value)


def of_environment(fields: Value) -> Failures:
    """Checks the fields of a runtime environment."""
    if isinstance(fields, Table):
        for name, (place, value) in fields.entries.items():
            given = plain(value)
            if given is not UNKNOWN or name not in FIELDS:
                yield from _failure(place, RuntimeEnv.of, {name: given})


def of_passed_environment(table: Table) -> Failures:
    """Checks the `runtime_env` of any dict or call. The project may still convert it, so only Ray's features count."""
    if entry := table.entries.get("runtime_env"):
        yield from (each for each in of_environment(entry.value) if isinstance(each[1], RuntimeEnvSetupError))


def of_call(name: str, function: object, keywords: Table) -> Failures:
    """Checks the keywords for one of Ray's functions or classes."""
    if function is RuntimeEnv:
        yield from of_environment(keywords)
        return
    if entry := keywords.entries.get("runtime_env"):
        yield from of_environment(entry.value)
    if not callable(function) or not keywords.entries:
        return
    try:
        parameters = inspect.signature(function).parameters
        added_by_wrapper = inspect.signature(function, follow_wrapped=False).parameters
    except TypeError, ValueError:
        return
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    for keyword, (place, value) in keywords.entries.items():
        # A parameter of the type None exists only so that Ray's programs may pass its default.
        if keyword in parameters and parameters[keyword].annotation == "None" and plain(value):
            yield place, TypeError(f"ftray does not support the parameter {keyword!r} of {name}(): leave it out")
        if keyword in parameters or keyword in added_by_wrapper:
            continue
        if function is ftray.init:
            yield from _failure(place, check_names, {keyword: None}, function)
        elif not takes_any:
            hint = did_you_mean(keyword, parameters, ": leave it out")
            yield place, TypeError(f"{name}() has no parameter {keyword!r} on ftray{hint}")


def _failure(place: Place, validate: Callable[..., object], *arguments: Any) -> Failures:
    try:
        validate(*arguments)
    except Exception as error:
        yield place, error
