"""Refuses an unsupported option when its function is called or its actor is created, not when either is defined."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from ftray.api.calls.options import UNSUPPORTED, check_options


def _ignoring_unsupported(check: Callable[..., None]) -> Callable[..., None]:
    def check_supported(options: Mapping[str, Any], *others: Any) -> None:
        check({name: value for name, value in options.items() if name not in UNSUPPORTED}, *others)

    return check_supported


def _refuse(options: Mapping[str, Any], what: str) -> None:
    check_options({name: value for name, value in options.items() if name in UNSUPPORTED}, frozenset(), what)


def accept_in_functions(remote_function: Any) -> None:
    own = remote_function.RemoteFunction._ftray_export

    @functools.wraps(own)
    def export(self: Any, core: Any) -> Any:
        _refuse(self._options, self._what)
        return own(self, core)

    remote_function.RemoteFunction._ftray_export = export
    remote_function.check_task_options = _ignoring_unsupported(remote_function.check_task_options)


def accept_in_classes(actor: Any) -> None:
    own = actor.ActorClass._ftray_specs

    @functools.wraps(own)
    def specs(self: Any, *arguments: Any) -> Any:
        cls = self.__wrapped__
        _refuse(self._ftray_options, f"the remote class {cls.__name__}")
        for name in self._ftray_definition.inspected().methods:
            if declared := getattr(getattr(cls, name, None), "__ftray_method_options__", None):
                _refuse(declared, f"the method {cls.__name__}.{name}")
        return own(self, *arguments)

    actor.ActorClass._ftray_specs = specs
    actor.check_options = _ignoring_unsupported(actor.check_options)
