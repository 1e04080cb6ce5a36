"""The pull manager, with scripted transfer events. The data path is tested in `test_transfers.py`."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.pulling_node import HERE, OBJECT, SIZE, THERE, THIRD, Node, in_node, node_fixture  # noqa: F401

from ftray.base.wire.messages import CreateObject, ObjectsPinned, PinObjects, ReleaseObjects, SealObject
from ftray.base.wire.store_messages import RemoteLocation
from ftray.raylet.objects.copy_search import Copy
from ftray.raylet.objects.transfers import Fetched, Incoming, Redirect, Requested, Sent, Source
from ftray.store.broadcast import BROADCAST_BYTES


@in_node
async def test_a_cancelled_pull_restarts_for_a_new_client(node: Node) -> None:
    first, _ = node.client(b"first")
    second, replies = node.client(b"second")
    await node.want(first)
    (begun,) = node.transfers.fetches
    node.pulls.on_client_gone(first)
    assert node.transfers.cancelled == [begun.number]
    await node.want(second)  # while the task still ends the fetch
    node.report(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    assert replies == [] and len(node.transfers.fetches) == 2
    node.report(Fetched(node.transfers.fetches[1].number))
    (answer,) = replies
    assert isinstance(answer, ObjectsPinned) and answer.places[0][1] == SIZE and not answer.lost


@in_node
async def test_a_dead_node_is_the_reason_that_is_given(node: Node) -> None:
    client, replies = node.client(b"client")
    await node.want(client)
    (begun,) = node.transfers.fetches
    del node.peers.alive[THERE]
    node.peers.dead[THERE] = "its node is dead: no power"
    node.report(Fetched(begun.number, error="its node is dead"))
    (answer,) = replies
    assert answer.lost == {0: "its node is dead: no power"}


@in_node
async def test_an_object_that_is_freed_and_fetched_again_while_it_is_held_keeps_no_pin(node: Node) -> None:
    first, _ = node.client(b"first")
    second, _ = node.client(b"second")
    place = RemoteLocation(THERE, SIZE, b"owner", THERE)
    node.pulls.pin(first, PinObjects(1, (OBJECT, b"p" * 20), {0: place, 1: place}))
    await node.turn()
    node.report(Fetched(node.transfers.fetches[0].number))  # it is held until the other one has arrived
    node.store.free(b"owner", (OBJECT,))
    await node.want(second)
    node.report(*(Fetched(each.number) for each in reversed(node.transfers.fetches[1:])))
    assert len(node.transfers.fetches) == 3 and b"fetched" not in node.store.table.pinning_clients()


# --- objects that go to many nodes ------------------------------------------------------------------------------------


def asked(number: int, node_id: bytes, origin: bytes = b"", near: bool = False) -> Requested:
    return Requested(number, OBJECT, node_id, near, origin)


@in_node
async def test_later_requesters_are_redirected_to_earlier_ones(node: Node) -> None:
    client, _ = node.client(b"client")
    node.store.create(client, CreateObject(1, OBJECT, BROADCAST_BYTES, b"owner"))
    node.store.seal(client, SealObject(OBJECT))
    node.report(asked(1, THERE), asked(2, THIRD), asked(3, THIRD, near=True))
    first, second, third = node.transfers.sent
    assert isinstance(first, Source) and first.place == 1
    assert second == Redirect(BROADCAST_BYTES, THERE, 2)
    assert isinstance(third, Source), "a neighbour copies it from here"
    node.report(Sent(1), asked(4, THIRD))
    assert isinstance(node.transfers.sent[3], Source), "nobody else is served"


@in_node
async def test_a_partial_object_is_held_until_it_has_been_forwarded(node: Node) -> None:
    client, _ = node.client(b"client")
    node.report(asked(1, THIRD, origin=THERE))
    await node.want(client)
    (begun,) = node.transfers.fetches
    node.report(asked(2, THIRD, origin=THERE), asked(3, THIRD, origin=THERE), Sent(3))
    assert node.transfers.sent == [None, Incoming(begun.number), Incoming(begun.number)]
    node.report(Fetched(begun.number))
    node.pulls.on_client_gone(client)
    node.store.on_client_gone(client)
    assert [row.pins for row in node.store.table.rows()] == [{b"fetched": 1}]
    node.report(Sent(2))
    assert not node.store.table.pinning_clients() and not node.pulls._arriving


@in_node
async def test_a_pull_resumes_from_another_copy(node: Node) -> None:
    client, replies = node.client(b"client")
    await node.want(client)
    (begun,) = node.transfers.fetches
    lost = Fetched(begun.number, error="the connection was closed", kept=True)
    node.report(lost)
    node.searches.pop()({OBJECT: Copy(THIRD, None)})
    assert node.transfers.fetches[1] == begun._replace(address="tcp:3:1", node_id=THIRD)
    node.report(lost)
    node.searches.pop()({})
    assert node.transfers.cancelled == [begun.number] and not replies
    node.report(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    assert node.transfers.fetches[2].number != begun.number, "it begins anew"


@in_node
async def test_a_cancelled_pull_ignores_its_search_result(node: Node) -> None:
    client, _ = node.client(b"client")
    await node.want(client)
    (begun,) = node.transfers.fetches
    node.report(Fetched(begun.number, error="the connection was closed", kept=True))
    node.pulls.on_client_gone(client)
    node.report(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    node.searches.pop()({OBJECT: Copy(THIRD, None)})
    assert node.transfers.fetches == [begun] and not node.pulls._fetching


async def fetch_all(node, client, sizes):
    """Pins objects of these sizes from another node, and completes each fetch that this starts."""
    places = {position: RemoteLocation(THERE, size, b"owner", THERE) for position, size in enumerate(sizes.values())}
    node.pulls.pin(client, PinObjects(1, tuple(sizes), places))
    await node.turn()
    while node.pulls.usage()["fetching"]:
        if node.transfers.fetches:
            fetch = node.transfers.fetches.pop(0)
            if fetch.path:
                Path(fetch.path).parent.mkdir(exist_ok=True)
                Path(fetch.path).touch()
            node.report(Fetched(fetch.number))
        else:
            await node.services.wait_until(lambda: node.transfers.fetches)


@pytest.mark.parametrize("megabytes", [(6, 6, 6, 6), (40,), (40, 6, 40)])
@in_node
async def test_objects_that_exceed_the_store_are_all_readable(node, megabytes):
    client, replies = node.client(b"reader")
    await fetch_all(node, client, {bytes([number]) * 20: size << 20 for number, size in enumerate(megabytes)})
    assert [size >> 20 for _, size in replies[-1].places] == list(megabytes)


@in_node
async def test_a_copy_is_not_evicted_for_another_object_of_the_same_request(node):
    first, _ = node.client(b"first")
    await fetch_all(node, first, {OBJECT: 10 << 20})
    node.store.on_client_gone(first)
    second, replies = node.client(b"second")
    await fetch_all(node, second, {OBJECT: 10 << 20, b"p" * 20: 10 << 20})
    assert [size >> 20 for _, size in replies[-1].places] == [10, 10]
    node.store.on_client_gone(second)
    assert not any(row["pins"] for row in node.store.rows())


@in_node
async def test_a_copy_in_a_file_is_not_deleted_while_its_reader_waits_for_free_space(node):
    holder, _ = node.client(b"holder")
    await fetch_all(node, holder, {OBJECT: 10 << 20})
    reader, replies = node.client(b"reader")
    place = RemoteLocation(THERE, 10 << 20, b"owner", THERE)
    node.pulls.pin(reader, PinObjects(1, (b"p" * 20,), {0: place}))
    while not node.transfers.fetches:  # no space is freed, so it is fetched into a file
        await node.services.wait_until(lambda: node.transfers.fetches)
    node.store.on_client_gone(holder)
    node.store.create(holder, CreateObject(2, b"q" * 20, 10 << 20, b"holder"))
    node.store.seal(holder, SealObject(b"q" * 20))
    node.store.release(holder, ReleaseObjects((b"q" * 20,)))  # this one can be spilled, which takes time
    node.report(Fetched(node.transfers.fetches[0].number))
    assert list(replies[-1].files) == [0]
