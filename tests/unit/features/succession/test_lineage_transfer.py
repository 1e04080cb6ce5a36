"""Packed tasks lose nothing on the way to a successor or into the log of a durable actor."""

from __future__ import annotations

import msgspec
import pytest
from support.task_options import FIELDS, options_with

from ftray.base.wire.placement import Where
from ftray.base.wire.task_messages import TaskOptions
from ftray.features.succession.logic.lineage_transfer import RECORD_FIELDS, PackedTasks, make_tasks, pack_task, unpack
from ftray.owner.lineage.table import ALL_RETURNS, LineageEntry
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.dispatch import ClassQueue, TaskDispatcher
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.table import TaskTable

PACKED_BY_5331CEC = bytes.fromhex(
    "9692dc001ac4107474747474747474747474747474747497c40866756e6374696f6ea6726561646572a672656164657205c40567726f7570"
    "02cb3ff800000000000007c091b06275696c74696e732e4f534572726f72cd025890909200c3ff04c091c40670696e6e6564c40961726775"
    "6d656e747390c400c20000a009a000c40000cb4004000000000000dc001ac4106363636363636363636363636363636397c400ab436f756e"
    "7465722e616464a000c40001cb0000000000000000c092c4056163746f72a7436f756e74657290cd025890909200c301ffc090c40090c400"
    "c20000a361646400a2696f00c4036b657900cb000000000000000081079881a3435055cb4000000000000000a4776f726bc3a0c2c0c40003"
    "80808090"
)
"""A streaming task and an actor call, as `pack_tasks` of that release encodes them."""
PACKED_BY_BB2C3BF = bytes.fromhex(
    "9991dc001dc4100000000000000000000000000000000097c40866756e6374696f6ea4776f726ba672656164657205c40001cb0000000000"
    "00000001c090cd025890909200c30103c090c40090c400c20000a000a000c40000cb0000000000000000c40083a46e616d65a67265616465"
    "72ad72657472795f64656c61795f73cb4000000000000000a96d61785f63616c6c7305c40081019981a3435055cb3ff0000000000000a477"
    "6f726bc3a0c2c0c40000cf7fffffffffffffff80808090908090"
)

CLASS_REQUIREMENTS = {
    "resources": {"GPU": 0.5},
    "name": "train",
    "retriable": False,
    "environment": "{}",
    "spread": True,
    "where": Where(b"node", soft=True),
    "group": b"group",
    "want_max": 3,
    "workers_max": 3,
}
CLASS_STATE = {
    "__weakref__", "base", "class_id", "declared", "failed_on", "full_nodes", "group_removed", "heap_bytes", "leases",
    "paused", "prefer", "priority", "room", "run_ms", "sent_want", "siblings", "speculative", "unneeded", "want",
    "want_extra", "workers", "awaits_group", "backlog",
}  # fmt: skip
"""The attributes of a scheduling class that describe one process's use of it, or a variant of it."""
RUN_STATE = {
    "awaits_commit", "cancelled", "created_s", "deps_left", "expect_us", "full_nodes", "has_spent_retry", "heap_bytes",
    "is_error_handled", "last_run", "losses", "original", "parent_id", "is_promoted", "push_number", "pushed", "reason",
    "rerun", "saved_retries", "state", "tier", "work_us", "delays", "is_read_ahead", "is_journaled",
}  # fmt: skip
"""The fields of a task's record that a successor starts afresh."""


def encode(*tasks):
    parts = [unpack(pack_task(LineageEntry(task.task_id, task, 600, (), ALL_RETURNS))) for task in tasks]
    classes = {class_id: cls for part in parts for class_id, cls in part.classes.items()}
    return msgspec.msgpack.encode(PackedTasks([part.tasks[0] for part in parts], classes))


def decode(data):
    table = TaskTable()
    dispatcher = TaskDispatcher(table, 256, 64, 4_000.0)
    entries = make_tasks(
        unpack(data), dispatcher, lambda cls: None, lambda *actor: ActorCalls(table, *actor, b"handle")
    )
    return [entry.task for entry in entries]


def task_with(options):
    function = FunctionInfo(b"function", "work", options.name)
    return TaskRecord(bytes(16), function, 1, 3, options, cls=ClassQueue(1, {"CPU": 1.0}, "work"))


@pytest.mark.parametrize("field", FIELDS)
def test_each_option_survives_packing(field):
    options = options_with(field)
    (task,) = decode(encode(task_with(options).for_lineage(())))
    assert task.options == options


def test_restored_tasks_share_equal_options_and_keep_both_names():
    first, second = decode(encode(task_with(TaskOptions(name="reader")), task_with(TaskOptions(name="reader"))))
    assert first.options is second.options
    assert (first.function.name, first.function.own_name) == ("reader", "work")


def test_each_requirement_of_a_scheduling_class_survives_packing():
    task = task_with(TaskOptions())
    for name, value in CLASS_REQUIREMENTS.items():
        setattr(task.cls, name, value)
    (restored,) = decode(encode(task))
    assert {name: getattr(restored.cls, name) for name in CLASS_REQUIREMENTS} == CLASS_REQUIREMENTS


def test_each_field_of_a_task_or_class_is_packed_or_listed_as_not_needed():
    """If this fails for a new field, pack the field or list it above. An option belongs in `TaskOptions`."""
    converted = "function", "options", "cls", "actor", "method", "idempotency_key", "envelopes"
    assert set(TaskRecord.__struct_fields__) == {*RECORD_FIELDS, *converted, *RUN_STATE}
    assert set(ClassQueue.__slots__) == {*CLASS_REQUIREMENTS, *CLASS_STATE}


def test_a_task_in_a_durable_log_of_0_3_0_loads_with_its_options():
    (task,) = decode(PACKED_BY_BB2C3BF)
    assert task.options == TaskOptions(name="reader", retry_delay_s=2.0, max_calls=5)
    assert (task.function.name, task.function.own_name, task.cls.resources) == ("reader", "work", {"CPU": 1.0})


def test_the_tasks_in_a_durable_log_of_0_2_0_load_with_their_options():
    task, call = decode(PACKED_BY_5331CEC)
    assert task.options == TaskOptions(
        name="reader",
        retry_exceptions=("builtins.OSError",),
        priority=2.5,
        timeout_s=1.5,
        copies=2,
        max_calls=5,
        ahead_max=9,
        place=b"group",
    )
    assert (task.function.name, task.pinned_ids, task.args) == ("reader", (b"pinned",), b"arguments")
    assert (task.cls.resources, task.cls.want_max) == ({"CPU": 2.0}, 3)
    assert call.options == TaskOptions(concurrency_group="io")
    assert (call.actor.name, call.method, call.key) == ("Counter", "add", b"key")
