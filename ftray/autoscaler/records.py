"""The autoscaler's state in the GCS key-value table, and its encoding.

Role: pure data. Each value is one byte of format version and a MessagePack map. Readers ignore unknown fields, so
adding one needs no new version.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

import msgspec

from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base.wire.placement import LAUNCH_LABEL as LAUNCH_LABEL
from ftray.base.wire.placement import TYPE_LABEL as TYPE_LABEL
from ftray.base.wire.placement import LabelRule
from ftray.exceptions import FtrayError
from ftray.gcs.state.namespaces import AUTOSCALER, AUTOSCALER_SPEC_KEY
from ftray.gcs.state.tables import KvRecord

SPEC_KEY = AUTOSCALER_SPEC_KEY
REQUEST_KEY = b"request"
ORIGIN_KEY = b"origin"
LAUNCH_PREFIX = b"launch/"
VERSION = 1


class StoredSpec(msgspec.Struct, frozen=True):
    spec: ClusterSpec
    stopped: bool = False
    """All machines are to be removed, and none launched."""


class Origin(msgspec.Struct, frozen=True):
    prefix: str
    """Starts every launch id of this cluster, so its machines are recognised even without their records."""


class Phase(enum.StrEnum):
    """A launch only moves down this list."""

    REQUESTED = "requested"
    JOINED = "joined"
    DRAINING = "draining"
    TERMINATING = "terminating"


class LaunchRecord(msgspec.Struct, frozen=True):
    launch_id: str
    node_type: NodeType
    """The node type as it was at the launch."""
    phase: Phase
    reason: str
    created_s: float
    """Seconds since the epoch, only for display."""
    only_lossless: bool = False
    """Whether the node's drain leaves an actor in place if moving it would lose state."""


class RequestedBundle(msgspec.Struct, frozen=True):
    resources: dict[str, float]
    rules: tuple[LabelRule, ...]
    count: int


class ResourceRequest(msgspec.Struct, frozen=True):
    """The last call of `request_resources`."""

    bundles: tuple[RequestedBundle, ...] = ()


def encode(value: msgspec.Struct) -> bytes:
    return bytes([VERSION]) + msgspec.msgpack.encode(value)


def decode[T](data: bytes, kind: type[T]) -> T:
    """Raises FtrayError."""
    if data[:1] != bytes([VERSION]):
        raise FtrayError("the autoscaler's state was stored by a newer release of ftray: upgrade this machine")
    try:
        return msgspec.msgpack.decode(data[1:], type=kind)
    except (ValueError, RecursionError) as error:
        raise FtrayError(f"the autoscaler's state in the GCS is invalid: {error}") from None


def check_replacement(rows: Iterable[KvRecord], spec: ClusterSpec) -> None:
    """Raises FtrayError if storing `spec` would hide the machines that these rows record."""
    values = {each.key: each.value for each in rows if each.namespace == AUTOSCALER}
    if SPEC_KEY in values and any(key.startswith(LAUNCH_PREFIX) for key in values):
        old = decode(values[SPEC_KEY], StoredSpec).spec
        if _location(old) != _location(spec):
            raise FtrayError(
                f"the cluster {old.name!r} has machines from the provider {old.provider!r}, which would be lost if its "
                "name, provider or namespace changed: run `ftray down` first"
            )


def _location(spec: ClusterSpec) -> tuple[object, ...]:
    return spec.name, spec.provider, spec.provider_options.get("namespace")
