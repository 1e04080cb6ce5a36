"""An object is freed, or its owner dies, while the pull manager fetches it."""

from __future__ import annotations

from support.pulling_node import OBJECT, SIZE, THERE, Node, in_node, node_fixture  # noqa: F401

from ftray.base.wire.messages import ReleaseObjects
from ftray.base.wire.node_messages import CopiesFreed
from ftray.base.wire.store_messages import RemoteLocation
from ftray.raylet.objects.transfers import Fetched

OWNER = b"owner"


@in_node
async def test_an_object_that_is_freed_during_its_take_over_leaves_no_primary_copy(node: Node) -> None:
    errors = []
    place = RemoteLocation(THERE, SIZE, OWNER, THERE)
    node.pulls.take_over({OBJECT: place}, lambda object_id, error: errors.append(error))
    await node.turn()
    (fetch,) = node.transfers.fetches
    node.pulls.on_freed(CopiesFreed(OWNER, (OBJECT,)))
    node.report(Fetched(fetch.number))
    assert errors == ["it was freed"]
    assert list(node.store.primaries()) == []


@in_node
async def test_a_copy_that_arrives_after_its_owners_death_is_freed(node: Node) -> None:
    reader, _ = node.client(b"reader")
    node.store.note_dead(OWNER)
    await node.want(reader)
    (fetch,) = node.transfers.fetches
    node.report(Fetched(fetch.number))
    node.store.release(reader, ReleaseObjects((OBJECT,)))
    assert list(node.store.table.rows()) == []
