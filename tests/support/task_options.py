"""Makes a `TaskOptions` with any one field set, so that tests cover a new field without being edited."""

from __future__ import annotations

import types
import typing

from ftray.base.wire.task_messages import TaskOptions

FIELDS = TaskOptions.__struct_fields__
_SAMPLES = {bool: True, int: 7, float: 2.5, str: "text", bytes: b"bytes"}


def options_with(field):
    """Returns options in which only this field differs from its default."""
    default = getattr(TaskOptions(), field)
    kind = typing.get_type_hints(TaskOptions)[field]
    value = not default if kind is bool else _sample(kind)
    assert value != default
    return TaskOptions(**{field: value})


def _sample(kind):
    parts = [part for part in typing.get_args(kind) if part not in (Ellipsis, types.NoneType)]
    if typing.get_origin(kind) is tuple:
        return tuple(map(_sample, parts))
    if isinstance(kind, types.UnionType):
        return _sample(parts[-1])
    return _SAMPLES[kind]
