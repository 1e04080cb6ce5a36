"""A driver or worker that ends in good order, while others hold objects that it owns; and the process that goes on.

Role: shell around `ownership/succession.py`, which says why this is enough. The one that ends packs what its heir must
know, and hands it to its node (`Bequeath`). The heir is a new worker with the same id: it unpacks that, takes up the
connections, and stays until nobody holds anything of it (`owning.py`).

Rules
- What is still being made when its owner ends has failed: its tasks were the owner's. Workers wait for them before, and
  actors for those whose results others hold, unless they leave of their own. An interrupted owner waits only briefly.
- The lineage goes along (`ownership/lineage_transfer.py`), with its functions. It follows the pickled `Will`, where a
  successor of the previous release ignores it.
- Who is not connected when it happens asks its node, and learns where the heir is.
- The heir hears nobody before it knows everything: it would say that the objects are not there.

Rejected: the heir in a process that runs other things (it would have two ids).
"""

from __future__ import annotations

import io
import logging
import pickle
from collections import Counter, deque
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.exceptions import OwnerDiedError
from ftray.ownership.lineage_transfer import PackedLineage, make_classes, make_tasks, pack, unpack
from ftray.ownership.objects import FAILED, IN_STORE, PENDING, Location
from ftray.ownership.succession import Estate, estate_of, inherit, let_go
from ftray.wire.messages import Bequeath, ExitWorker, Inherited, decode, encode
from ftray.wire.reactor import Link
from ftray.worker.failures import error_payload
from ftray.worker.peers import Line

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

OVER = "nobody holds any more what its former process owned"


class Will(NamedTuple):
    """What the heir must know. Plain data."""

    estate: Estate
    values: dict[bytes, tuple[int, Any]]
    """State and value of each object that is ready."""
    lines: dict[bytes, tuple[str, list[bytes]]]
    """By process: its endpoint, and what it was told and may not have heard."""
    borrowers: dict[bytes, tuple[str, bytes]]
    """Endpoint and node of each."""
    actors: dict[bytes, tuple[str, bool, tuple[bytes, ...]]]
    """Class, whether it is owned, and what its constructor holds."""


def hand_over(core: Core) -> None:
    """Has another process go on in place of this one, if others need that. Then this one hears nobody any more but its
    node, and must end after `flush_before_exit`. Not under the lock."""
    with core.lock:
        link = core.raylet.link
        if link is None:
            return
        core.drain()
        _bequeath(core, link)
        core.settle()


def _bequeath(core: Core, link: Link) -> None:
    creation = core.actors.creation
    ends = creation.owned if core.is_driver else set()
    """A program's own actors end with it."""
    actors = {
        actor_id: (calls.name, actor_id in creation.owned, creation.holds.get(actor_id, ()))
        for actor_id, calls in core.actors.calls.items()
        if (actor_id in creation.owned or actor_id in creation.holds) and actor_id not in ends
    }
    lineage = core.reconstruction.lineage
    functions = _functions_of(core)
    lost_nodes = core.recovery.prepare_transfer(lambda x: x.actor is not None or x.function.function_id in functions)
    held = Counter(x for _, _, holds in actors.values() for x in holds)
    let_go(core.table, held + Counter(x for found in lineage.tasks.values() for x in found.task.holds))
    core.run_effects()
    repeats = core.actors.creation.may_repeat()
    holders = sorted(core.table.holders())
    if not holders and not repeats:
        return
    core.reactor.flush_dirty()
    incoming = {worker_id: link.peer for worker_id, link in core.peers.incoming.items()}
    will = Will(
        estate_of(core.table),
        {object_id: _value(object_id, entry, core) for object_id, entry in core.entries.items() if _is_known(entry)},
        {
            worker_id: (line.endpoint, [encode(message) for message in line.outbox.again()])
            for worker_id, line in core.peers.outgoing.items()
        },
        {x: (incoming[x].endpoint, incoming[x].node_id) for x in holders if x in incoming},
        actors,
    )
    core.peers.leave()
    link.send(Bequeath(tuple(holders), repeats), pickle.dumps(will, 5) + pack(lineage, functions, lost_nodes))


def _functions_of(core: Core) -> dict[bytes, bytes]:
    """The serialized functions of the lineage, as far as this process still has them."""
    ids = {found.task.function.function_id for found in core.reconstruction.lineage.tasks.values()}
    return {x: data for x in ids if (data := core.exports.get(x)) is not None}


def _take_up_lineage(core: Core, packed: PackedLineage) -> None:
    classes = make_classes(packed, core.submitter.dispatcher)
    for cls in classes.values():
        if cls.group:
            core.groups.use(cls)
    for function_id, data in packed.functions.items():
        core.exports.add(function_id, data)
    core.reconstruction.lineage.restore(make_tasks(packed, classes, core.actors.watch))
    for node_id, why in packed.lost_nodes.items():
        core.recovery.on_node_dead(node_id, why)


def _is_known(entry: Any) -> bool:
    return entry.state is not PENDING or entry.owner is None


def _value(object_id: bytes, entry: Any, core: Core) -> tuple[int, Any]:
    if entry.state is PENDING:
        error = OwnerDiedError(object_id.hex(), "its owner ended before it was made", owner=core.worker_id.hex())
        return FAILED.value, error_payload(error)
    if entry.state is FAILED and isinstance(entry.value, BaseException):
        return FAILED.value, error_payload(entry.value)
    return entry.state.value, tuple(entry.value) if entry.state is IN_STORE else bytes(entry.value)


def take_up(core: Core, payload: bytes) -> None:
    """This new worker goes on in place of one that has ended. Under the core's lock."""
    stream = io.BytesIO(payload)
    will: Will = pickle.load(stream)
    core.peers.absent, core.peers.is_successor = False, True
    inherit(core.table, will.estate)
    for object_id, (state, value) in will.values.items():
        entry = core.entries.get(object_id)
        if entry is not None and state == FAILED.value:
            core.states.fail(object_id, entry, value)
        elif entry is not None:
            core.states.resolve(object_id, entry, Location(*value) if state == IN_STORE.value else value)
    core.recovery.enable()
    own = (x for x, entry in core.entries.items() if entry.owner is None)
    core.reconstruction.moved.update(filter(core.states.location, own))  # their copies may be anywhere
    if rest := stream.read():
        _take_up_lineage(core, unpack(rest))
    for actor_id, (name, owned, holds) in will.actors.items():
        calls = core.actors.watch(actor_id, name)
        calls.unowned = calls.handle_id not in core.entries
        if owned:
            core.actors.creation.owned.add(actor_id)
        if holds:
            core.actors.creation.holds[actor_id] = holds
    for worker_id, (endpoint, told) in will.lines.items():
        if told or core.table.registering(worker_id):
            line = core.peers.outgoing[worker_id] = Line(core.peers, worker_id, endpoint)
            line.outbox.restore(deque(decode(message) for message in told))
            line.connect_anew()
    for worker_id in sorted(core.table.holders()):
        endpoint, node_id = will.borrowers.get(worker_id, ("", b""))
        endpoint = endpoint or will.lines.get(worker_id, ("",))[0]
        if endpoint:
            core.peers.link_to(worker_id, endpoint)  # a holder that takes this process for dead says so
        core.liveness.lost(worker_id, endpoint, "its connection to the former process has ended", node_id)
    core.raylet.send(Inherited())
    core.settle()
    executor = core.executor
    assert executor is not None
    executor.replies.stays = True
    executor.pending.append((None, ExitWorker(OVER), b""))
    executor.wake()
