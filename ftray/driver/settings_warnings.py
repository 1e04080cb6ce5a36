"""Warns of the settings that a new session ignores. Each warning is logged once in a process."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from typing import Any

from ftray.base import system
from ftray.base.config import Config
from ftray.raylet.session.ignored_settings import overruled_settings, unknown_variables, unused_ray_address


class _State:
    def __init__(self) -> None:
        self.logged: set[str] = set()


_state = system.process_local(_State)


def warn_of_settings(address: str | None, config: Config, system_config: Mapping[str, Any] | None) -> None:
    """Warns of settings that have no effect. `address` is the one that `init` has used, and `config` that of the
    session."""
    warnings = list(unknown_variables(os.environ))
    if address is None:
        warnings += unused_ray_address(os.environ)
    elif address != "local":
        warnings += overruled_settings(config, os.environ, system_config or {})
    _log_once(warnings)


def warn_of_node_in_job(new_node: Mapping[str, Any]) -> None:
    """A program that sizes its own node on a laptop runs unchanged as a submitted job."""
    if given := [name for name, value in new_node.items() if value is not None]:
        _log_once([f"a submitted job uses its cluster's nodes, so ftray.init() ignores {', '.join(given)}"])


def _log_once(warnings: list[str]) -> None:
    for text in warnings:
        if text not in _state.logged:
            _state.logged.add(text)
            logging.getLogger("ftray").warning("%s", text)
