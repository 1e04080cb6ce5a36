"""Gives tasks the configuration that Dask and xarray have in the program.

Role: shell, on both sides. The program sends the settings that differ from Dask's defaults. A worker also runs other
tasks, so it has them in force only during a task of that graph.
"""

from __future__ import annotations

import copy
import runpy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

import dask

from ftray.base.origins import loaded_attribute
from ftray.base.serialization.codec import attempt, deserialize, dump_inband
from ftray.base.serialization.reductions import SCALARS

Surrounding = Callable[[Any], AbstractContextManager[Any]]
"""Takes a task's key, and returns a context for its run."""

_MISSING = object()
_OF_DISPLAYS = "display_", "cmap_", "facetgrid_"


def packed_settings(surrounding: Surrounding | None) -> bytes:
    """Pickles what `applied` needs. Only a `Client` has a `surrounding`, and sends the settings of `distributed`."""
    changed = _changes(dask.config.config, dask.config.defaults)
    changed.pop("annotations", None)
    if surrounding is None:
        changed.pop("distributed", None)
    if changed.get("scheduler") in ("dask.distributed", "distributed"):  # Dask then asks for the task's client.
        del changed["scheduler"]
    return dump_inband((changed, _xarray_changes(), surrounding))


def _xarray_changes() -> dict[str, Any]:
    if (get_options := loaded_attribute("xarray", "get_options")) is None:
        return {}
    defaults = _xarray_defaults(get_options)
    options = get_options().items()
    return {name: value for name, value in options if not name.startswith(_OF_DISPLAYS) and value != defaults[name]}


@cache
def _xarray_defaults(get_options: Any) -> Any:
    """xarray keeps no copy of its defaults, so this runs their module again."""
    return runpy.run_path(get_options.__code__.co_filename)["get_options"]()


def _changes(settings: Mapping[str, Any], defaults: list[Any]) -> dict[str, Any]:
    changed = {}
    for name, value in list(settings.items()):
        others = [each[name] for each in defaults if isinstance(each, Mapping) and name in each]
        if type(value) is dict:
            if value not in others[-1:] and (inner := _changes(value, others)):
                changed[name] = inner
        elif type(value) in SCALARS or type(value) is list:
            if value not in others[-1:]:
                changed[name] = value
        elif attempt(value)[0] is None:  # A pool of threads stays behind.
            changed[name] = value
    return changed


@lru_cache(maxsize=16)
def _unpacked(packed: bytes) -> tuple[dict[str, Any], dict[str, Any], Surrounding | None]:
    changed, options, surrounding = deserialize(packed)
    own = {name: copy.deepcopy(dask.config.config[name]) for name in changed if name in dask.config.config}
    return dask.config.update(own, changed), options, surrounding


@contextmanager
def applied(packed: bytes | None, key: Any) -> Iterator[None]:
    """Puts the program's settings in force for the task `key`. In local mode there are none to apply."""
    sections, options, surrounding = ({}, {}, None) if packed is None else _unpacked(packed)
    config = dask.config.config
    own = [(name, config.get(name, _MISSING)) for name in sections]
    config.update(sections)
    try:
        with (
            import_module("xarray").set_options(**options) if options else nullcontext(),
            nullcontext() if surrounding is None else surrounding(key),
        ):
            yield
    finally:
        for name, value in own:
            if value is _MISSING:
                config.pop(name, None)
            else:
                config[name] = value
