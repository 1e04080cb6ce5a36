"""Messages are arrays without field names, and those that durable logs contain keep their form."""

from __future__ import annotations

import typing

import msgspec

from ftray.base.wire.messages import ANY_MESSAGE, IN_STORE, Dependency, PushActorTask, Ref, Value, decode

CALL_OF_BB2C3BF = bytes.fromhex(
    "dc001103c4047461736bc4056163746f72a3616464010203919600c4066f626a656374c4056f776e6572a7756e69783a2f6f960109c4046e"
    "6f64659194c405696e6e6572c4056f776e6572a7756e69783a2f6fc4000107c0a2696f04a56e616d656405c3c4036b6579c40663616c6c65"
    "72c391b06275696c74696e732e4f534572726f72"
)


def test_a_call_in_a_durable_log_of_0_3_0_decodes() -> None:
    value = Value(IN_STORE, size=9, node_id=b"node", refs=(Ref(b"inner", b"owner", "unix:/o"),), attempt=1, digest=7)
    assert decode(CALL_OF_BB2C3BF) == PushActorTask(
        task_id=b"task",
        actor_id=b"actor",
        method="add",
        num_returns=1,
        attempt=2,
        args_bytes=3,
        deps=(Dependency(0, b"object", b"owner", "unix:/o", value),),
        group="io",
        ahead_max=4,
        name="named",
        unused=5,
        rerun=True,
        key=b"key",
        durable_caller=b"caller",
        retriable=True,
        retry_exceptions=("builtins.OSError",),
    )


def test_no_field_name_is_sent() -> None:
    schemas = msgspec.json.schema_components([ANY_MESSAGE])[1]
    assert len(schemas) > len(typing.get_args(ANY_MESSAGE))  # nested structs too
    assert [name for name, schema in schemas.items() if schema["type"] != "array"] == []
