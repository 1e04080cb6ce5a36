"""Drains this node: the shell around `scheduling/draining.py`.

Role: shell, under the reactor's lock. The drain starts once the GCS has recorded it, so no new work arrives. It polls
the node's contents every `LOOK_MS` and runs the planner's effects, until the planner stops the node.

    draining node ──TakeObjects──► another node ──fetches, keeps──► ObjectsTaken
    draining node ──ObjectsMoved──► their owner ──► MoveSeen: the copy here may go

Rules
- Requests to owners go through their nodes, and may be delivered twice.
- An object has moved once its owner knows the new location, so no search is needed afterwards.
- Drivers and their jobs end with their node. A node that is told to stop does not wait for them.
- At the deadline workers are interrupted, not killed, so that those that own objects leave successors.
- Watchers get the result before their connection closes.

Rejected: events instead of polling (there are a dozen kinds, and one missed event would keep the node alive).
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.gcs.state.tables import Result
from ftray.ids import group_among, short
from ftray.raylet.base.clients import Client
from ftray.raylet.leasing.actors import Hosted
from ftray.raylet.workers.pool import State
from ftray.scheduling import draining as d
from ftray.scheduling.resources import ResourceSet
from ftray.wire.messages import ExitWorker, LeaseReclaim, MoveSeen, ToolReply, WorkerDoomed
from ftray.wire.node_messages import ObjectsTaken, TakeObjects
from ftray.wire.reactor import Link
from ftray.wire.store_messages import Whereabouts

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

LOOK_MS = 20.0
LOOK_US_EACH = 5.0
"""Extra delay per object, since many objects make a poll slower."""
DOOMED_WAIT_MS = 1_000.0
"""How long a task's owner may take to acknowledge that its worker will be ended."""
EXIT_MS = 2_000.0
"""An interrupted worker is killed after this time."""
OWNER_EXIT_MS = 30_000.0
"""Extra time for a worker whose objects others hold. It exits sooner by itself, unless native code holds the GIL."""
TELL_AGAIN_MS = 1_000.0
"""The period for resending new locations to an owner that has not replied."""
WATCH_MS = 1_000.0
"""The longest that a watcher waits for a reply."""
LAST_WORD_MS = 200.0
"""How long the exiting node waits for a just-answered watcher to poll again."""

Declare = Callable[[str, Callable[[Result], None]], None]


class Draining:
    """Runs this node's drain. `declare` notifies the GCS, and `stop` ends the node."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self.reason = ""
        """Why the node is drained, if it is."""
        self.declare: Declare = lambda reason, told: None
        self.stop: Callable[[str], None] = lambda reason: None
        self.is_needed_for: Callable[[], str] = lambda: ""
        """Returns why this node cannot be drained at all, or ''."""
        self.left: dict[str, int] = {}
        self.lost: dict[str, int] | None = None
        """Set at the end: counts of the items that were not moved in time."""
        self._staying: list[str] = []
        """The actors that can't move, each with the reason."""
        self._ended: list[str] = []
        """Actors and tasks that were ended permanently at the deadline, each with the reason."""
        self._drain: d.Drain | None = None
        self._programs = True
        """Whether the drain waits for local drivers."""
        self._doomed: set[bytes] = set()
        self._exiting: dict[bytes, Client] = {}
        """Workers that were told to exit. A successor has the same id, but is another client."""
        self._handing_over: dict[bytes, Client] = {}
        """The exiting workers that were idle."""
        self._told: dict[bytes, tuple[bytes, float]] = {}
        """Moved objects that their owners have not acknowledged -> new node and time of the notification."""
        self._received: dict[bytes, list[bytes]] = {}
        """Primary copies that this node has taken over, by the draining node that they came from."""
        self._watchers: dict[Link, int | None] = {}
        """Watching CLI clients, each with its pending request, if any."""

    # --- start -------------------------------------------------------------------------------------------------------

    def others(self) -> int:
        """How many nodes could take over."""
        view = self.raylet.cluster.dividing.view
        return sum(not view.is_leaving(node_id) for node_id in self.raylet.cluster.others)

    @property
    def on(self) -> bool:
        """No new work starts, except tasks that local workers wait for and no other node can run."""
        return self._drain is not None

    @property
    def late(self) -> bool:
        """The task deadline has passed: no work at all starts."""
        return self._drain is not None and self.raylet.reactor.now_ms() >= self._drain.tasks_ms

    def is_needed(self) -> bool:
        """Whether stopping now would lose anything for processes that outlive this node."""
        return self.others() > 0 and bool(self._here(programs=False).left())

    def begin(
        self, reason: str, tasks_ms: float, limit_ms: float, told: Callable[[str], None], programs: bool = True
    ) -> None:
        """Drains the node within these times from now, and stops it. `told` gets an error or ''.

        A running drain adopts the new deadlines.
        """
        now_ms = self.raylet.reactor.now_ms()
        if self._drain is not None:
            self._drain.tasks_ms, self._drain.limit_ms = now_ms + tasks_ms, now_ms + limit_ms
            self._programs = programs
            told("")
            return
        if not self.others():
            told("there is no other node that could take over what this one has")
            return
        if self.is_needed_for():
            told(self.is_needed_for())
            return

        def declared(result: Result) -> None:
            if not result.ok:
                told(result.message or f"the cluster can't be told ({result.code})")
            elif self._drain is None:
                log.info("this node is drained: %s", reason)
                self.reason, self._programs = reason, programs
                self.raylet.status.draining = True
                self._drain = d.Drain(now_ms, now_ms + tasks_ms, now_ms + limit_ms)
                self.raylet.cluster.dividing.leaves(self.raylet.node_id)
                self.raylet.leases.serve_own_workers_only()
                self._look()
                told("")
            else:
                self.begin(reason, tasks_ms, limit_ms, told, programs)

        self.declare(reason, declared)

    # --- the node's contents -----------------------------------------------------------------------------------------

    def _look(self) -> None:
        raylet, drain = self.raylet, self._drain
        if raylet.stopping or drain is None or drain.finished:
            return
        here = self._here(self._programs)
        left = here.left()
        effects = drain.plan(here, raylet.cluster.dividing.view.staying(), raylet.reactor.now_ms())
        ending = {each.token for each in effects if isinstance(each, d.MoveActor | d.EndActor)}
        for actor in raylet.actors.hosted.values():
            if actor.token in ending and (why := _why_it_stays(actor, here)):
                self._ended.append(why)
        for effect in effects:
            self._carry_out(effect, here)
        hosted = raylet.actors.hosted.values()
        staying = [why for actor in hosted if not actor.moving and (why := _why_it_stays(actor, here))]
        if (left, staying) != (self.left, self._staying):
            self.left, self._staying = left, staying
            self._answer_watchers()
        self._tell_again()
        raylet.reactor.call_later(LOOK_MS + len(here.objects) * LOOK_US_EACH / 1000.0, self._look)

    def _here(self, programs: bool) -> d.Here:
        """The node's contents. Without `programs`, omits local drivers and their jobs."""
        raylet = self.raylet
        clients = raylet.clients
        drivers = [client for client in clients.by_id.values() if client.driver]
        ending = set() if programs else {client.job_id for client in drivers}
        """Jobs that end with this node."""
        tasks = [lease.lease_id for lease in raylet.leases.given.values() if lease.job_id not in ending]
        actors: dict[Hashable, bool] = {
            actor.token: actor.restartable or not actor.owner or not actor.worker_id
            for actor in raylet.actors.hosted.values()
            if actor.job_id not in ending or not actor.owner
        }
        bundles = {d.Bundles(*token): busy for token, busy in raylet.groups.bundles.in_use().items()}
        objects = {
            object_id: d.Primary(size, raylet.pulls.asked_for(object_id))
            for object_id, size, owner in raylet.store.primaries()
            if owner not in clients.by_id and not raylet.heirs.is_coming(owner)  # its new node is not known yet
        }
        owners = {
            worker.worker_id for worker in raylet.leases.pool.workers.values()
            if (worker.owns or worker.state is State.KEEPING)
            and worker.state is not State.BUSY and worker.job_id not in ending
        } | raylet.heirs.coming()  # fmt: skip
        owners |= {
            client.worker_id for client in clients.by_id.values()
            if not client.driver and client.job_id not in ending and self._is_exiting(client)
        }  # fmt: skip
        homeless = {actor.token for actor in raylet.actors.hosted.values() if self._is_homeless(actor)}
        return d.Here(tasks, actors, bundles, objects, sorted(owners), len(drivers) if programs else 0, homeless)

    def _is_exiting(self, client: Client) -> bool:
        """Only a worker's very last message shows whether it needs a successor."""
        return client.goodbye is not None or self._exiting.get(client.worker_id) is client

    def _is_homeless(self, actor: Hosted) -> bool:
        """Whether no other node could host the actor. One in a placement group waits for the group indefinitely."""
        if not actor.worker_id or group_among(actor.resources) is not None:
            return False
        return not self.raylet.cluster.dividing.view.has_place_for(ResourceSet.of(actor.resources), actor.where)

    # --- effects -----------------------------------------------------------------------------------------------------

    def _carry_out(self, effect: d.Effect, here: d.Here) -> None:
        raylet, why = self.raylet, f"its node is drained ({self.reason})"
        match effect:
            case d.AskBack(lease_id):
                self._ask_back(lease_id, why)
            case d.EndTask(lease_id):
                self._end_task(lease_id, why)
            case d.MoveActor(token, now):
                raylet.actors.move(token, why, now)
            case d.EndActor(token):
                raylet.actors.end(token, f"{why}, and it may not be restarted")
            case d.GiveBack(bundles):
                raylet.groups.give_back(bundles.group_id, bundles.attempt, why)
            case d.Send(node_id, object_ids):
                self._send(node_id, object_ids, here)
            case d.HandOver(worker_id, now):
                self.hand_over(worker_id, now)
            case d.Finish(lost):
                self._finish(lost)

    def hand_over(self, worker_id: bytes, now: bool = False) -> None:
        """Makes a worker transfer ownership to a successor elsewhere; `now`: without waiting for its tasks."""
        client = self.raylet.clients.by_id.get(worker_id)
        if client is None or client.goodbye is not None:
            return
        if not self._is_exiting(client) or (now and self._handing_over.get(worker_id) is client):
            self._exiting[worker_id] = self._handing_over[worker_id] = client
            client.link.send(ExitWorker(f"its node is drained ({self.reason})", moves=True, now=now))

    def interrupt(self, client: Client, why: str, moves: bool = False) -> None:
        """Makes a worker abandon what it runs, transfer ownership and exit. It is killed if that takes too long.
        `moves`: it is an actor that restarts on another node."""
        if self.raylet.setups.is_under_way(client):
            self.raylet.processes.kill(client.worker_id, why)
            return
        self._exiting[client.worker_id] = client
        client.link.send(ExitWorker(why, moves=moves, now=True))
        self.raylet.reactor.call_later(EXIT_MS, partial(self._kill_if_late, client, why, spare_owner=True))

    def _kill_if_late(self, client: Client, why: str, spare_owner: bool = False) -> None:
        if client.gone:
            return
        worker = self.raylet.leases.pool.workers.get(client.worker_id)
        if spare_owner and worker is not None and worker.owns:
            self.raylet.reactor.call_later(OWNER_EXIT_MS, partial(self._kill_if_late, client, why))
        else:
            self.raylet.processes.kill(client.worker_id, why)

    def _ask_back(self, lease_id: int, why: str) -> None:
        lease = self.raylet.leases.given[lease_id]
        worker = self.raylet.clients.by_id.get(lease.worker_id)
        owner = self.raylet.clients.owner(lease.client_id)
        if worker is None or self.raylet.setups.is_under_way(worker):
            self.raylet.leases.end(lease, why)  # its owner does not have it yet
        elif owner is not None:
            owner.link.send(LeaseReclaim(lease_id))

    def _end_task(self, lease_id: int, why: str) -> None:
        lease = self.raylet.leases.given[lease_id]
        owner = self.raylet.clients.owner(lease.client_id)
        self._doomed.add(lease.worker_id)
        if owner is not None:
            if not lease.retriable:
                self._ended.append(f"a task in worker {short(lease.worker_id)}, which may not be repeated")
            owner.link.send(WorkerDoomed(lease.worker_id, why, drained=True))
        self.raylet.reactor.call_later(DOOMED_WAIT_MS, partial(self._unseen, lease.worker_id))

    def _unseen(self, worker_id: bytes) -> None:
        self.doom(worker_id)  # if its owner has not replied

    def doom(self, worker_id: bytes) -> bool:
        """Interrupts a worker once its lease holder is warned. False if the drain has not marked it."""
        if worker_id not in self._doomed:
            return False
        self._doomed.discard(worker_id)
        self.raylet.leases.pool.retire(worker_id)
        why = f"its node is drained ({self.reason})"
        client = self.raylet.clients.by_id.get(worker_id)
        if client is not None:
            self.interrupt(client, why)
        return True

    # --- objects -----------------------------------------------------------------------------------------------------

    def _send(self, node_id: bytes, object_ids: tuple[bytes, ...], here: d.Here) -> None:
        raylet = self.raylet
        other = raylet.cluster.others.get(node_id)
        owners = {object_id: owner for object_id, _, owner in raylet.store.primaries()}
        if other is not None and other.link is not None:
            objects = {
                x: Whereabouts(raylet.node_id, here.objects[x].size, owners[x], raylet.store.home_of(owners[x]))
                for x in object_ids
            }
            other.link.send(TakeObjects(objects))

    def taken(self, node_id: bytes, message: ObjectsTaken) -> None:
        """Handles a peer's report of the objects that it took or failed to take."""
        if self._drain is None:
            return
        for object_id, why in message.failed.items():
            log.warning("object %s was not taken by node %s: %s", object_id.hex(), short(node_id), why)
            self._drain.not_taken(object_id)
        self._tell_owners(node_id, message.object_ids)

    def _tell_owners(self, node_id: bytes, object_ids: Iterable[bytes]) -> None:
        told = self.raylet.copies.announce_primaries(self.raylet.node_id, node_id, object_ids)
        self._told.update(dict.fromkeys(told, (node_id, self.raylet.reactor.now_ms())))

    def receive(self, link: Link, message: TakeObjects) -> None:
        """Takes over primary copies from another node, which is draining."""
        received = self._received.setdefault(link.peer, [])

        def taken(object_id: bytes, why: str) -> None:
            if why:
                link.send(ObjectsTaken((), {object_id: why}))
            else:
                received.append(object_id)
                link.send(ObjectsTaken((object_id,)))

        self.raylet.pulls.take_over(message.objects, taken)

    def node_died(self, node_id: bytes, why: str) -> None:
        """A draining node may die before it has told the owners, who would then never free the copies here."""
        if received := self._received.pop(node_id, None):
            self.raylet.copies.announce_primaries(node_id, self.raylet.node_id, received)

    def _tell_again(self) -> None:
        late_ms = self.raylet.reactor.now_ms() - TELL_AGAIN_MS
        again: dict[bytes, list[bytes]] = {}
        for object_id, (node_id, told_ms) in list(self._told.items()):
            if told_ms < late_ms:
                del self._told[object_id]  # re-added if the object is still here
                again.setdefault(node_id, []).append(object_id)
        for node_id, object_ids in again.items():
            self._tell_owners(node_id, object_ids)

    def move_seen(self, client: Client, message: MoveSeen) -> None:
        """A remote owner has acknowledged its objects' new location."""
        for object_id in message.object_ids:
            self._told.pop(object_id, None)
        self.raylet.store.demote(message.object_ids)

    def link_lost(self, node_id: bytes) -> None:
        """The link to another node broke."""
        if self._drain is not None:
            self._drain.unanswered(node_id)

    # --- finishing, and watchers -------------------------------------------------------------------------------------

    def _finish(self, lost: dict[str, int]) -> None:
        self.lost = lost
        waits = any(request is None for request in self._watchers.values())
        if lost:
            log.warning("the node ends, and had no time for %s", ", ".join(f"{n} {what}" for what, n in lost.items()))
        self._answer_watchers()
        self.raylet.reactor.call_later(LAST_WORD_MS if waits else 0, self._stop)

    def _stop(self) -> None:
        self.stop(f"drained: {self.reason}")

    def asked(self, link: Link, request: int, arguments: dict[str, Any]) -> None:
        """Handles a CLI drain request. Raises ValueError for an invalid deadline."""
        deadline_s, reason = arguments.get("deadline_s"), arguments.get("reason", "by request")
        if not isinstance(deadline_s, int | float) or isinstance(deadline_s, bool) or not deadline_s >= 0:
            raise ValueError(f"deadline_s must be a number of seconds from 0 on, not {deadline_s!r}")
        again = self._drain is not None

        def told(error: str) -> None:
            if error:
                link.send(ToolReply(request, error))
            else:
                self._watchers[link] = None
                _reply(link, request, {**self._state(), "again": again})

        self.begin(str(reason), deadline_s * 1000.0, float("inf"), told)

    def watched(self, link: Link, request: int) -> None:
        """Handles a CLI long poll for the drain's progress."""
        if self._drain is None:
            raise ValueError("this node is not being drained")
        self._watchers[link] = request
        if self.lost is not None:
            self._answer_watchers()
        else:
            self.raylet.reactor.call_later(WATCH_MS, partial(self._late, link, request))

    def _late(self, link: Link, request: int) -> None:
        if self._watchers.get(link) == request:
            self._answer_watchers()

    def watcher_gone(self, link: Link) -> None:
        self._watchers.pop(link, None)

    def _state(self) -> dict[str, Any]:
        return {
            "left": self.left, "lost": self.lost, "reason": self.reason, "staying": self._staying,
            "not_moved": self._ended,
        }  # fmt: skip

    def _answer_watchers(self) -> None:
        for link, request in self._watchers.items():
            if request is not None:
                self._watchers[link] = None
                _reply(link, request, self._state())


def _why_it_stays(actor: Hosted, here: d.Here) -> str:
    """For display; empty if the actor can move, or ends with its driver."""
    movable = here.actors.get(actor.token)
    if movable is None or (movable and actor.token not in here.homeless):
        return ""
    why = "no other node could host" if movable else "may not be restarted"
    return f"actor {actor.class_name} ({short(actor.actor_id)}), which {why}"


def _reply(link: Link, request: int, answer: dict[str, Any]) -> None:
    link.send(ToolReply(request), json.dumps(answer).encode())
