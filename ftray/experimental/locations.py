"""Where objects are, and how large.

Role: shell. An owner knows the size and the pinned copies of its objects. Cached copies are known only to the nodes
that they were fetched from, so `get_object_locations` follows those. It asks no node that never had the object.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict

from ftray.api.context import ask_node, nodes
from ftray.api.entry import running_core
from ftray.api.objects import check_refs
from ftray.base import system
from ftray.base.serialization.pointers import is_pointer, slice_in
from ftray.base.wire.node_queries import GetObjectCopies, Relay
from ftray.base.wire.peer_messages import Barrier
from ftray.exceptions import FtrayError, GetTimeoutError, UsageTypeError
from ftray.features.core import Core
from ftray.owner.references.objects import INLINE, PENDING, location_of
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.waiting import Answer, block

NODE_TIMEOUT_S = 5.0
OWNER_CHECK_S = 0.5
"""How often a wait for an owner checks whether it has died."""
BATCH_MAX = 10_000


class ObjectLocation(TypedDict):
    node_ids: list[str]
    """The nodes with a copy. Empty for a small value, which its owner keeps, and for an object without a value."""
    object_size: int | None
    """The serialized size in bytes. None while the object is pending, or if it has failed."""
    did_spill: bool | None
    """Whether a copy is on disk. None if no node with a copy was asked."""


def get_local_object_locations(obj_refs: Sequence[ObjectRef[Any]]) -> dict[ObjectRef[Any], ObjectLocation]:
    """What this process knows of the objects, without sending a message. It has no size for another process's object
    until it has waited for it, and does not know of copies that other processes fetched.

    Raises NotInitializedError, ForeignRefError, and TypeError for anything but a list of references.
    """
    core = running_core()
    refs = _checked(obj_refs, "get_local_object_locations")
    return core.on_cluster(_known_locations, core, refs)


def _known_locations(core: Core, refs: list[ObjectRef[Any]]) -> dict[ObjectRef[Any], ObjectLocation]:
    core.runtime.check_entry()
    with core.runtime.lock:
        return {ref: _known(core, ref.binary()) for ref in refs}


def get_object_locations(
    obj_refs: Sequence[ObjectRef[Any]], timeout_ms: float = -1
) -> dict[ObjectRef[Any], ObjectLocation]:
    """The sizes of the objects and the live nodes that have them, from their owners and those nodes. It does not wait
    for tasks. A node that does not answer is listed if the owner has a copy pinned there.

    Raises GetTimeoutError after `timeout_ms` (negative: no limit), and as `get_local_object_locations`.
    """
    core = running_core()
    refs = _checked(obj_refs, "get_object_locations")
    if isinstance(timeout_ms, bool) or not isinstance(timeout_ms, int | float) or timeout_ms != timeout_ms:
        raise UsageTypeError(f"timeout_ms must be a number of milliseconds, or -1 for no limit, not {timeout_ms!r:.80}")
    return core.on_cluster(_locate, core, refs, timeout_ms)


def _locate(core: Core, refs: list[ObjectRef[Any]], timeout_ms: float) -> dict[ObjectRef[Any], ObjectLocation]:
    deadline_s = system.monotonic() + (timeout_ms / 1000 if timeout_ms >= 0 else float("inf"))
    _ask_owners(core, [ref.binary() for ref in refs], deadline_s)
    found = get_local_object_locations(refs)
    with core.runtime.lock:
        value_id = core.runtime.states.value_id
        ids = {ref: value_id(_stored_id(core, ref.binary())) for ref, each in found.items() if each["node_ids"]}
    if stored := {object_id: found[ref] for ref, object_id in ids.items()}:
        _ask_nodes(stored, deadline_s)
    for ref, object_id in ids.items():  # slices of one container
        found[ref]["node_ids"] = list(stored[object_id]["node_ids"])
        found[ref]["did_spill"] = stored[object_id]["did_spill"]
    return found


def _checked(given: object, call: str) -> list[ObjectRef[Any]]:
    if isinstance(given, ObjectRef):
        raise UsageTypeError(f"{call} takes a list of references: use {call}([ref])")
    return check_refs(given, f"experimental.{call}")


def _stored_id(core: Core, object_id: bytes) -> bytes:
    """The id under which the store has an object. For a slice, that is the id of its container."""
    entry = core.runtime.entries.get(object_id)
    is_slice = entry is not None and entry.state is INLINE and is_pointer(entry.value)
    return slice_in(core.runtime.entries[object_id].value).container_id if is_slice else object_id


def _known(core: Core, object_id: bytes) -> ObjectLocation:
    entry = core.runtime.entries.get(object_id)
    if entry is not None and (container_id := _stored_id(core, object_id)) != object_id:
        return {**_known(core, container_id), "object_size": slice_in(entry.value).size}
    location = location_of(entry)
    if location is None:
        size = len(entry.value) if entry is not None and entry.state is INLINE else None
        return {"node_ids": [], "object_size": size, "did_spill": False}
    kept = core.objects.copies.of(object_id)
    node_ids = [location.node_id, *(kept.nodes if kept is not None else ())]
    if location.value_id(object_id) in core.objects.pins:
        node_ids.append(core.runtime.node_id)
    return {"node_ids": [x.hex() for x in dict.fromkeys(node_ids)], "object_size": location.size, "did_spill": None}


def _left_s(deadline_s: float, what: str) -> float:
    left_s = deadline_s - system.monotonic()
    if left_s <= 0:
        raise GetTimeoutError(f"the locations were not known within timeout_ms: {what} had not answered")
    return left_s


def _ask_owners(core: Core, object_ids: list[bytes], deadline_s: float) -> None:
    """Learns the values of the borrowed objects that are ready. An owner's reply to a later query follows those."""
    runtime = core.runtime
    peers = core.peers
    runtime.check_entry()
    asked: dict[bytes, Answer] = {}
    with runtime.lock:
        entries = [(x, runtime.entries[x]) for x in object_ids if runtime.states.is_pending(x)]
        borrowed = [(x, entry) for x, entry in entries if entry.owner is not None]
        core.objects.request_all([x for x, _ in borrowed])
        for _, entry in borrowed:
            if entry.owner is None or entry.owner in asked or entry.state is not PENDING:
                continue
            if (line := peers.link_to(entry.owner, entry.owner_endpoint)) is not None:
                asked[entry.owner] = Answer()
                peers.ask(line, Barrier(), asked[entry.owner].give)
        runtime.flush()
    for owner, answer in asked.items():
        while any(entry.owner == owner and entry.state is PENDING for _, entry in borrowed):
            if block(runtime.reactor, answer.waiter, min(OWNER_CHECK_S, _left_s(deadline_s, "an owner"))):
                break
            runtime.check_open()


def _ask_nodes(stored: dict[bytes, ObjectLocation], deadline_s: float) -> None:
    """Replaces the nodes of each object with those that have it."""
    endpoints = {node["NodeID"]: node["Endpoint"] for node in nodes() if node["Alive"]}
    pinned = {object_id: each["node_ids"] for object_id, each in stored.items()}
    seen: set[tuple[str, bytes]] = set()
    waiting: dict[str, list[bytes]] = {}

    def follow(object_id: bytes, node_ids: list[str]) -> None:
        for node_id in node_ids:
            if node_id in endpoints and (node_id, object_id) not in seen:
                seen.add((node_id, object_id))
                waiting.setdefault(node_id, []).append(object_id)

    for object_id, each in stored.items():
        follow(object_id, each["node_ids"])
        each["node_ids"] = []
    while waiting:
        node_id = next(iter(waiting))
        object_ids = waiting.pop(node_id)
        if object_ids[BATCH_MAX:]:
            waiting[node_id] = object_ids[BATCH_MAX:]
            object_ids = object_ids[:BATCH_MAX]
        rows = _copies(node_id, endpoints[node_id], object_ids, deadline_s)
        for index, object_id in enumerate(object_ids):
            here, spilled, others = rows[index] if rows else (node_id in pinned[object_id], None, [])
            follow(object_id, others)
            if here:
                each = stored[object_id]
                each["node_ids"].append(node_id)
                if spilled is not None:
                    each["did_spill"] = each["did_spill"] or spilled


def _copies(node_id: str, endpoint: str, object_ids: list[bytes], deadline_s: float) -> Any:
    """A node's reply. None if it gives none."""
    limit_s = min(NODE_TIMEOUT_S, _left_s(deadline_s, f"node {node_id[:12]}"))
    try:
        query = GetObjectCopies(object_ids)
        if node_id == running_core().runtime.node_id.hex():
            return ask_node(query)["copies"]
        return ask_node(Relay.of(endpoint, query, limit_s, limit_s))["copies"]
    except FtrayError:
        _left_s(deadline_s, f"node {node_id[:12]}")
        return None
