"""Each option that a user may give is checked, and reaches `TaskOptions` and the worker if it belongs there."""

from __future__ import annotations

import msgspec
import pytest
from support.task_options import FIELDS, options_with

from ftray.api.calls.actor_facts import MethodFacts
from ftray.api.calls.options import (
    ACTOR_OPTIONS,
    AHEAD_OPTIONS,
    DECLARED_METHOD_OPTIONS,
    METHOD_OPTIONS,
    PLACING_OPTIONS,
    RESOURCE_OPTIONS,
    TASK_OPTIONS,
    VALUE_CHECKS,
    check_options,
    task_options,
)
from ftray.base.config import Config
from ftray.base.wire.messages import decode, encode
from ftray.base.wire.task_messages import STREAMING, PushTask, TaskOptions

NOT_IN_TASK_OPTIONS = {
    *RESOURCE_OPTIONS,
    *PLACING_OPTIONS,
    "runtime_env",
    "num_returns",
    "max_retries",
    "checkpoint",
    "checkpoint_version",
    "enable_task_events",
    "_metadata",
}
"""The docstring of `TaskOptions` says where these go. The last two are ignored."""
CANDIDATES = (True, False, 7, 2.5, "text", {"key": "value"}, ["text"])


def convert(options):
    return task_options(options, Config(), num_returns=STREAMING, uses_gpus=False, place=b"")


def fields_set_by(name):
    """The fields of `TaskOptions` that any valid candidate for the option changes."""
    defaults = convert({})
    changed = set()
    for value in CANDIDATES:
        try:
            check_options({name: value}, TASK_OPTIONS, "a test")
        except TypeError, ValueError:
            continue
        options = convert({name: value})
        changed.update(field for field in FIELDS if getattr(options, field) != getattr(defaults, field))
    return changed


def pushed(options):
    return decode(encode(options.push_type(bytes(16), b"function", 1, 0, 0, (), *options.push_fields)))


def test_each_option_has_a_check():
    known = TASK_OPTIONS | ACTOR_OPTIONS | METHOD_OPTIONS | DECLARED_METHOD_OPTIONS
    assert set(VALUE_CHECKS) == known - PLACING_OPTIONS - set(RESOURCE_OPTIONS)


@pytest.mark.parametrize("name", sorted(TASK_OPTIONS - NOT_IN_TASK_OPTIONS))
def test_each_task_option_is_converted(name):
    assert fields_set_by(name), f"task_options ignores {name}, or no value in CANDIDATES is valid for it"


def test_each_field_of_task_options_is_set_by_an_option():
    converted = {field for name in TASK_OPTIONS - NOT_IN_TASK_OPTIONS for field in fields_set_by(name)}
    queue_marks = {"has_used_get", "has_used_take", "has_finished_items"}
    assert converted == set(FIELDS) - {"place", "concurrency_group", "directory", "settings"} - queue_marks


@pytest.mark.parametrize("field", [field for field in FIELDS if field in PushTask.__struct_fields__])
def test_each_option_that_a_push_has_reaches_the_worker(field):
    options = options_with(field)
    assert getattr(pushed(options), field) == getattr(options, field)


def test_only_the_push_of_a_task_with_a_timeout_is_timed():
    assert pushed(TaskOptions(timeout_s=1.0)).timed
    assert not pushed(TaskOptions()).timed


def test_labels_of_any_type_become_text_that_a_successor_can_decode():
    options = convert({"_labels": {"index": 1, 2: None, "file": "a\udcff"}})
    assert options.labels == (("index", "1"), ("2", "None"), ("file", "a?"))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(options), type=TaskOptions) == options


def test_the_options_of_a_call_replace_only_those_of_its_method_that_they_name():
    declared = {"num_returns": "streaming", "name": "read", "concurrency_group": "io", "retry_exceptions": [OSError]}
    facts = MethodFacts().with_options(declared).with_options({"name": None, AHEAD_OPTIONS[0]: 3})
    assert facts.task_options(1_000, ()) == TaskOptions(
        name="read", concurrency_group="io", retry_exceptions=("builtins.OSError",), ahead_max=3
    )
