"""Transfers ownership to a successor when a driver or worker exits gracefully while others hold its objects.

Role: shell around `ownership/ownership_transfer.py`, which explains why this suffices. The exiting process packs its
state and sends it to its node (`Bequeath`). The successor is a new worker with the same id. It unpacks the state,
reconnects, and stays until none of its objects is held (`owning.py`).

Rules:
- Objects still pending when their owner exits fail, since the tasks were the owner's. Workers wait for them first.
  Actors wait for those that others hold, unless they exit voluntarily. An interrupted owner waits only briefly.
- The lineage is transferred too (`ownership/lineage_transfer.py`), with its functions. It follows the pickled `Will`,
  where a successor of the previous release ignores it.
- A peer that is not connected at the time learns the successor's address from its node.
- The successor ignores peers until it has the full state: it would report the objects missing.

Rejected: a successor inside a process that runs other work (it would have two ids).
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
from ftray.ownership.ownership_transfer import Estate, estate_of, inherit, let_go
from ftray.serialization.errors import error_payload
from ftray.wire.messages import Bequeath, ExitWorker, Inherited, decode, encode
from ftray.wire.reactor import Link
from ftray.worker.rpc.peers import Line

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

OVER = "nobody holds any more what its former process owned"


class Will(NamedTuple):
    """The state that a successor needs. Plain data."""

    estate: Estate
    values: dict[bytes, tuple[int, Any]]
    """State and value of each object that is ready."""
    lines: dict[bytes, tuple[str, list[bytes]]]
    """By process: its endpoint, and the messages it may not have received."""
    borrowers: dict[bytes, tuple[str, bytes]]
    """Endpoint and node of each."""
    actors: dict[bytes, tuple[str, bool, tuple[bytes, ...]]]
    """Class, whether it is owned, and what its constructor holds."""


def hand_over(core: Core) -> None:
    """Transfers ownership to a successor if others need that. This process then talks only to its node, and must exit
    after `flush_before_exit`. Not under the lock."""
    with core.runtime.lock:
        link = core.raylet.link
        if link is None:
            return
        core.runtime.process_releases()
        _bequeath(core, link)
        core.runtime.flush()


def _bequeath(core: Core, link: Link) -> None:
    creation = core.actors.creation
    ends = creation.owned if core.runtime.is_driver else set()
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
    let_go(core.runtime.table, held + Counter(x for found in lineage.tasks.values() for x in found.task.holds))
    core.runtime.run_effects()
    repeats = core.actors.creation.may_repeat()
    holders = sorted(core.runtime.table.holders())
    if not holders and not repeats:
        return
    core.runtime.reactor.flush_dirty()
    incoming = {worker_id: link.peer for worker_id, link in core.peers.incoming.items()}
    will = Will(
        estate_of(core.runtime.table),
        {
            object_id: _value(object_id, entry, core)
            for object_id, entry in core.runtime.entries.items()
            if _is_known(entry)
        },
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
    return {x: data for x in ids if (data := core.functions.recent.get(x)) is not None}


def _take_up_lineage(core: Core, packed: PackedLineage) -> None:
    classes = make_classes(packed, core.submitter.dispatcher)
    for cls in classes.values():
        if cls.group:
            core.groups.use(cls)
    for function_id, data in packed.functions.items():
        core.functions.recent.add(function_id, data)
    core.reconstruction.lineage.restore(make_tasks(packed, classes, core.actors.watch))
    for node_id, why in packed.lost_nodes.items():
        core.recovery.on_node_dead(node_id, why)


def _is_known(entry: Any) -> bool:
    return entry.state is not PENDING or entry.owner is None


def _value(object_id: bytes, entry: Any, core: Core) -> tuple[int, Any]:
    if entry.state is PENDING:
        error = OwnerDiedError(
            object_id.hex(), "its owner ended before it was made", owner=core.runtime.worker_id.hex()
        )
        return FAILED.value, error_payload(error)
    if entry.state is FAILED and isinstance(entry.value, BaseException):
        return FAILED.value, error_payload(entry.value)
    return entry.state.value, tuple(entry.value) if entry.state is IN_STORE else bytes(entry.value)


def take_up(core: Core, payload: bytes) -> None:
    """Makes this new worker the successor of an exited process. Under the core's lock."""
    stream = io.BytesIO(payload)
    will: Will = pickle.load(stream)
    core.peers.absent, core.peers.is_successor = False, True
    inherit(core.runtime.table, will.estate)
    for object_id, (state, value) in will.values.items():
        entry = core.runtime.entries.get(object_id)
        if entry is not None and state == FAILED.value:
            core.runtime.states.fail(object_id, entry, value)
        elif entry is not None:
            core.runtime.states.resolve(object_id, entry, Location(*value) if state == IN_STORE.value else value)
    core.recovery.enable()
    own = (x for x, entry in core.runtime.entries.items() if entry.owner is None)
    core.reconstruction.moved.update(filter(core.runtime.states.location, own))  # their copies may be anywhere
    if rest := stream.read():
        _take_up_lineage(core, unpack(rest))
    for actor_id, (name, owned, holds) in will.actors.items():
        calls = core.actors.watch(actor_id, name)
        calls.unowned = calls.handle_id not in core.runtime.entries
        if owned:
            core.actors.creation.owned.add(actor_id)
        if holds:
            core.actors.creation.holds[actor_id] = holds
    for worker_id, (endpoint, told) in will.lines.items():
        if told or core.runtime.table.registering(worker_id):
            line = core.peers.outgoing[worker_id] = Line(worker_id, endpoint)
            line.outbox.restore(deque(decode(message) for message in told))
            core.peers.reconnect(line)
    for worker_id in sorted(core.runtime.table.holders()):
        endpoint, node_id = will.borrowers.get(worker_id, ("", b""))
        endpoint = endpoint or will.lines.get(worker_id, ("",))[0]
        if endpoint:
            core.peers.link_to(worker_id, endpoint)  # a holder that considers this process dead reports that
        core.liveness.lost(worker_id, endpoint, "its connection to the former process has ended", node_id)
    core.raylet.send(Inherited())
    core.runtime.flush()
    executor = core.executor
    assert executor is not None
    executor.replies.stays = True
    executor.pending.append((None, ExitWorker(OVER), b""))
    executor.wake()
