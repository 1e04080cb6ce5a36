"""The wait-for graph: what must happen before a task, a thread, an actor or a placement group can go on.

Role: pure. Whatever is unknown counts as able to go on, so a missing fact can hide a deadlock but never invent one.
A `NeedsGraph` follows the same events for the scheduler.

Rules
- A wait with a timeout ends. So may an `await`, because its event loop can cancel it.
- A wait stops a task only if it blocks the thread that runs the task.
- An actor or placement group may be released at any time, unless work inside it is stuck.
- A request that the autoscaler could launch a node for is never stuck.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from msgspec import Struct

from ftray.base.ids import group_among
from ftray.base.wire.wait_queries import Holder, Process, ProcessFacts, Request, ResourceFacts, WaitFacts, Work
from ftray.gcs.state.tables import ActorState
from ftray.raylet.scheduling.needs import Need
from ftray.raylet.waits import requests
from ftray.raylet.waits.cycles import Rule, impossible_events
from ftray.raylet.waits.snapshot import Snapshot

UNKNOWN_NODES_MAX = 16
"""How many candidates for a request are asked at once. One with room ends the search."""


class WaitEnds(Struct, frozen=True):
    process: Process
    number: int


class ThreadIsFree(Struct, frozen=True):
    """A thread becomes free in one concurrency group of an actor."""

    process: Process
    group: str


class ActorStarts(Struct, frozen=True):
    actor_id: bytes
    creator: Process | None = None


class GroupIsPlaced(Struct, frozen=True):
    group_id: bytes


class NodeHasRoom(Struct, frozen=True):
    node_id: bytes
    resources: tuple[tuple[str, float], ...]


class AmountIsFree(Struct, frozen=True):
    node_id: bytes
    name: str
    amount: float


class LeaseEnds(Struct, frozen=True):
    node_id: bytes
    lease_id: int


type Event = (
    Work
    | Request
    | Process
    | WaitEnds
    | ThreadIsFree
    | ActorStarts
    | GroupIsPlaced
    | NodeHasRoom
    | AmountIsFree
    | LeaseEnds
)
"""`Work` stands for its end, a `Request` for its grant, and a `Process` for the end of all waits that stop its work."""

POSSIBLE: Rule[Event] = Rule({}, 0)


def all_of(events: Iterable[Event]) -> Rule[Event]:
    weights = dict.fromkeys(events, 1)
    return Rule(weights, len(weights))


def any_of(events: Iterable[Event]) -> Rule[Event]:
    weights = dict.fromkeys(events, 1)
    return Rule(weights, min(len(weights), 1))


def group_of_call(actor: ProcessFacts, task_id: bytes) -> str | None:
    """The concurrency group of a call; None if the process is not an actor, or the group is unknown."""
    if len(actor.slots) == 1:
        return ""
    return next((group for group, slots in actor.slots.items() if task_id in slots.calls), None)


class WaitGraph:
    """The events that `roots` depend on. A wait younger than `age_min_s` may just await a message in transit."""

    def __init__(self, snapshot: Snapshot, roots: Iterable[Event], age_min_s: float, events_max: int) -> None:
        self.snapshot = snapshot
        self._age_min_s = age_min_s
        self._holders: dict[LeaseEnds, Holder] = {}
        rules: dict[Event, Rule[Event]] = {}
        stack = list(roots)[::-1]
        while stack and len(rules) < events_max:
            event = stack.pop()
            if event not in rules:
                rule = rules[event] = self._rule(event)
                if rule.needed > 0:
                    stack.extend(reversed(list(rule.weights)))
        self.stuck = impossible_events(rules)

    def wait(self, event: WaitEnds) -> WaitFacts:
        return next(wait for wait in self.snapshot.processes[event.process].waits if wait.number == event.number)

    def _rule(self, event: Event) -> Rule[Event]:
        match event:
            case Work():
                return self._work(event)
            case Request():
                return self._request(event)
            case Process():
                return self._process(event)
            case WaitEnds():
                return self._wait_ends(event)
            case ThreadIsFree():
                return self._thread(event)
            case ActorStarts():
                return self._actor(event)
            case GroupIsPlaced(group_id):
                record = self.snapshot.group(group_id)
                return all_of(requests.bundle_requests(record)) if record is not None else POSSIBLE
            case NodeHasRoom(node_id, resources):
                amounts = [AmountIsFree(node_id, name, amount) for name, amount in resources]
                return all_of(each for each in amounts if self._amount(each).needed > 0)
            case AmountIsFree():
                return self._amount(event)
            case LeaseEnds(node_id):
                inside = _blocked_workers(self._node(node_id), self._holders[event])
                return all_of(Process(node_id, worker_id) for worker_id in inside)

    def _process(self, process: Process) -> Rule[Event]:
        facts = self.snapshot.process(process)
        waits = facts.waits if facts is not None else []
        return all_of(WaitEnds(process, wait.number) for wait in waits if wait.group is not None)

    def _wait_ends(self, event: WaitEnds) -> Rule[Event]:
        wait = self.wait(event)
        if wait.has_timeout or wait.age_s < self._age_min_s:
            return POSSIBLE
        return Rule(Counter(wait.awaited), min(wait.needed, len(wait.awaited)))

    def _thread(self, event: ThreadIsFree) -> Rule[Event]:
        actor = self.snapshot.processes[event.process]
        blocked = [WaitEnds(event.process, wait.number) for wait in actor.waits if wait.group == event.group]
        return any_of(blocked) if len(blocked) >= actor.slots[event.group].threads else POSSIBLE

    def _work(self, work: Work) -> Rule[Event]:
        facts = self.snapshot.work(work)
        if facts is None or facts.ends_anyway:
            return POSSIBLE
        if facts.worker is not None:
            return self._at_worker(work.task_id, facts.worker)
        if facts.actor is not None:
            return all_of([ActorStarts(facts.actor.task_id, facts.actor.owner)])
        if facts.group_id:
            return all_of([GroupIsPlaced(facts.group_id)])
        if facts.request is not None:
            return all_of([facts.request])
        return all_of(facts.inputs if facts.behind is None else [facts.behind])

    def _at_worker(self, task_id: bytes, process: Process) -> Rule[Event]:
        worker = self.snapshot.process(process)
        if worker is None:
            return POSSIBLE
        group = group_of_call(worker, task_id)
        if task_id not in worker.running:
            return POSSIBLE if group is None or task_id in worker.ended else all_of([ThreadIsFree(process, group)])
        if group is not None and worker.slots[group].is_event_loop:
            return all_of([ThreadIsFree(process, group)])
        own = [wait for wait in worker.waits if wait.task_id == task_id and wait.group is not None]
        return all_of(WaitEnds(process, wait.number) for wait in own)

    def _actor(self, event: ActorStarts) -> Rule[Event]:
        actor = self.snapshot.actor(event.actor_id)
        if actor is None:
            return self._creation(event)
        if actor.state in (ActorState.ALIVE, ActorState.DEAD):
            return POSSIBLE
        lease = requests.lease_of_actor(self.snapshot, actor)
        if lease is None:
            return all_of([requests.actor_request(actor)])
        return all_of([Process(actor.node_id, lease.worker_id)]) if lease.is_blocked else POSSIBLE

    def _creation(self, event: ActorStarts) -> Rule[Event]:
        return POSSIBLE if event.creator is None else all_of([Work(event.actor_id, event.creator)])

    def _request(self, request: Request) -> Rule[Event]:
        snapshot = self.snapshot
        if (group := requests.unplaced_group(snapshot, request)) is not None:
            return all_of([GroupIsPlaced(group.group_id)])
        first = snapshot.resources(request.node_id)
        if first is None or any(requests.has_amounts(each.resources, request) for each in first.launchable):
            return POSSIBLE
        if self._could_serve(request.node_id, request) and self._gets_room(request.node_id, request):
            return POSSIBLE
        rooms = []
        unknown = 0
        for node_id in requests.candidate_nodes(snapshot, request):
            if snapshot.resources(node_id) is None:
                unknown += 1
                if unknown == UNKNOWN_NODES_MAX:
                    break
            elif self._could_serve(node_id, request):
                if self._gets_room(node_id, request):
                    return POSSIBLE
                rooms.append(NodeHasRoom(node_id, request.resources))
        return POSSIBLE if unknown else any_of(rooms)

    def _could_serve(self, node_id: bytes, request: Request) -> bool:
        node = self._node(node_id)
        return requests.could_serve(node_id, node.total, node.labels, request)

    def _gets_room(self, node_id: bytes, request: Request) -> bool:
        """Whether the request fits even if no blocked worker ever goes on."""
        return not self._rule(NodeHasRoom(node_id, request.resources)).needed

    def _amount(self, event: AmountIsFree) -> Rule[Event]:
        node = self._node(event.node_id)
        weights: dict[Event, float] = {}
        for holder in node.holders:
            if holder.resources.get(event.name) and _blocked_workers(node, holder):
                lease = LeaseEnds(event.node_id, holder.lease_id)
                self._holders[lease] = holder
                weights[lease] = holder.resources[event.name]
        obtainable = node.total.get(event.name, 0.0) - sum(weights.values())
        return Rule(weights, event.amount - obtainable - requests.EPSILON)

    def _node(self, node_id: bytes) -> ResourceFacts:
        node = self.snapshot.resources(node_id)
        assert node is not None, "events name only the nodes that have answered"
        return node


class NeedsGraph(WaitGraph):
    """Collects the `needs` of the work that has not started, among all that a process's unfinished tasks wait for.

    Running code counts as waiting for every pending object that its process has, since it may poll for them.
    """

    def __init__(self, snapshot: Snapshot, root: Process, events_max: int) -> None:
        self._root = root
        self.needs: dict[object, Need] = {}
        """The keys are the same in later graphs, for as long as the same work waits."""
        super().__init__(snapshot, [root], 0.0, events_max)

    def _rule(self, event: Event) -> Rule[Event]:
        match event:
            case Process() if process := self.snapshot.process(event):
                return all_of(process.unfinished + ([] if event == self._root else process.pending))
            case Work() if (work := self.snapshot.work(event)) and work.worker:
                return all_of([work.worker])
            case Work() if (work := self.snapshot.work(event)) and work.request:
                self.needs[event] = Need(dict(work.request.resources))
            case Request():
                self.needs[event.requester, event.resources] = Need(dict(event.resources))
            case ActorStarts() if actor := self.snapshot.actor(event.actor_id):
                if actor.state not in (ActorState.ALIVE, ActorState.DEAD):
                    node_id = actor.node_id if actor.state is ActorState.PLACING else b""
                    self.needs[event] = Need(actor.resources, node_id)
                    return self._creation(event)
            case _:
                return super()._rule(event)
        return POSSIBLE


def _blocked_workers(node: ResourceFacts, holder: Holder) -> list[bytes]:
    """The blocked workers that keep a lease from ending: its own, or those in its placement group."""
    if not holder.group_id:
        return [holder.worker_id] if holder.is_blocked else []
    blocked = [each for each in node.holders if each.is_blocked]
    return [each.worker_id for each in blocked if group_among(each.resources) == holder.group_id]
