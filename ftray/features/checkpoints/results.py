"""Converts between the serialized results of a call and its record.

Role: shell; it reads cloudpickle's table of classes.
"""

from __future__ import annotations

from collections.abc import Sequence

from xxhash import xxh3_128_digest

from ftray.features.checkpoints import class_ids
from ftray.features.checkpoints.fingerprint import combine
from ftray.features.checkpoints.formats import Large, Record
from ftray.features.checkpoints.requests import Address, Job
from ftray.features.checkpoints.stubs import Stub, stub_in

_SESSION_BOUND = (b"load_ref", b"ftray.api.placement_groups", b"ftray.worker.streams")
"""Names in the pickles of references, handles, placement groups and generators, also of those out of band."""
BOUND_TO_SESSION = "its result contains a reference, an actor handle or a placement group, which ends with the cluster"


def is_storable(pickled: bytes) -> bool:
    """Whether a value means the same in another session."""
    return b"ftray." not in pickled or not any(name in pickled for name in _SESSION_BOUND)


def record_of(payloads: Sequence[bytes], classes: Sequence[type] = ()) -> Record:
    """`classes` are those in the call's code and arguments."""
    values: list[bytes | Large] = []
    ids: list[str] = []
    for payload in payloads:
        if b"ftray" not in payload and b"make_class" not in payload:  # neither a stub nor a class, as most are
            values.append(payload)
            continue
        stub = stub_in(payload)
        values.append(payload if stub is None else stub.large)
        ids += class_ids.ids_in(payload) if stub is None else stub.class_ids
    return Record(values, class_ids.known_names(ids, classes) if ids else {})


def payloads_of(
    record: Record, classes: Sequence[type], job: Job, function: str, owner: Address, object_ids: Sequence[bytes]
) -> list[bytes]:
    """The values of the objects. `classes` are those in the call's code and arguments."""
    ids = class_ids.current_ids(record.classes, classes) if record.classes else {}
    payloads = []
    for value, object_id in zip(record.values, object_ids, strict=True):
        if isinstance(value, Large):
            value = Stub(job, function, value, ids, owner, object_id).payload()
        elif ids:
            class_ids.replace_ids(changed := bytearray(value), ids)
            value = bytes(changed)
        payloads.append(value)
    return payloads


def identities_of(key: bytes, record: Record, inputs_digest: bytes = b"") -> list[bytes]:
    """An identity is a hash of the call and its value, followed by the hash of the files that the call has read. So the
    calls after it also follow a changed file if its value, such as a path, stays the same."""
    return [
        combine(key, b"%d" % index, value.digest if isinstance(value, Large) else xxh3_128_digest(value))
        + inputs_digest
        for index, value in enumerate(record.values)
    ]
