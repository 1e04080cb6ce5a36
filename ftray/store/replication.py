"""Plans the pinned copies of objects that must be on several nodes.

Role: pure, on the node of the objects' owner. `raylet/objects/replicas.py` reports events and carries out the effects
that `plan` returns, in order. A node takes a copy as it takes a primary from a draining node, so each copy is a primary
in its store: it is spilled, never evicted, and moved by a drain.

Rules
- A copy counts until its node is dead or has drained it. Silence is reversible, so it only makes a node unusable as a
  source or target. A copy on a driver's private node is a source, but does not count.
- A declaration is *settled* when the copies exist, when nothing more can be tried, or when its time is up and no
  transfer runs. Missing copies are tried again with a growing pause, and whenever a node joins or answers again.
- One copy is wanted on a stable node, if need be beyond the number. Nothing waits for a stable node that refuses or is
  unreachable. A declaration of one copy asks only for that, and prefers the owner's node.
- Asking a node is idempotent, so asking one that has a copy verifies it.
- No live copy is removed before its object is freed: readers may have been sent there. A transfer that was given up
  and then succeeds leaves one copy too many.

Rejected: copies made by the worker before it replies (it would idle, and its death would leave them unknown); a table
in the GCS (a Raft round for each object).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct

from ftray.base.backoff import Backoff
from ftray.base.dicts import set_member
from ftray.store.copy_placement import Domains

STORE_FULL = 0.8
"""A node whose object store is fuller than this receives copies last."""
REFUSALS_MAX = 8
"""The most refusals in one round. After that the source is probably at fault, and the other nodes are spared."""
PAUSE_MS = Backoff(100.0, 60_000.0)


class Take(Struct, frozen=True):
    """Effect: have a node fetch and pin a copy. Its answer goes to `on_answer`, with `value`."""

    node_id: bytes
    object_id: bytes
    owner: bytes
    size: int
    source: bytes
    value: int
    may_refuse: bool = False
    """The copy is not needed for the number, or another node could take it."""


class Search(Struct, frozen=True):
    """Effect: no copy is known. Ask other nodes, and call `on_searched`."""

    object_id: bytes
    value: int


class Report(Struct, frozen=True):
    """Effect: tell the owner where the copies are. `missing` says why there are too few, if there are."""

    owner: bytes
    object_id: bytes
    request: int
    nodes: tuple[bytes, ...]
    settled: bool
    missing: str
    is_safe: bool = False
    """Whether one of the copies is on a stable node."""
    timed_out: bool = False
    """The wait has ended by its deadline, while other nodes might still take a copy."""


type Effect = Take | Search | Report


class CopySet(Struct, eq=False):
    """The copies of one object. The dictionaries without values are ordered sets of nodes."""

    owner: bytes
    size: int
    value: int
    """Tells the answers about this set from those about an earlier set with the same id."""
    count: int = 0
    request: int = 0
    rounds: int = 0
    nodes: dict[bytes, None] = {}
    """The nodes that have a copy."""
    asked: dict[bytes, None] = {}
    refused: dict[bytes, None] = {}
    touched: dict[bytes, None] = {}
    """All nodes that may have a pinned copy."""
    reported: tuple[bytes, ...] = ()
    deadline_ms: float | None = None
    """When the latest declaration stops waiting for copies; None once it is settled."""
    retry_ms: float | None = None
    searched: bool = False
    searching: bool = False
    why: str = ""


class Replication:
    """The copy sets of one node's owners. `nearby()` returns the nodes that are cheap to ask, with the used share of
    their stores. `is_reachable(node_id)` says whether a node is worth asking now."""

    def __init__(
        self,
        node_id: bytes,
        domains: Domains,
        nearby: Callable[[], Mapping[bytes, float]],
        is_reachable: Callable[[bytes], bool],
    ) -> None:
        self._domains = domains
        self._node_id = node_id
        self._nearby = nearby
        self._is_reachable = is_reachable
        self.sets: dict[bytes, CopySet] = {}
        self.targets: dict[bytes, None] = {}
        """The nodes that take copies."""
        self._counted: dict[bytes, None] = {}
        """All nodes whose copies count: also the draining ones."""
        self._given: Counter[bytes] = Counter()
        self._changed: dict[bytes, None] = {}
        self._timed: dict[bytes, None] = {}
        """Objects with a deadline or a retry ahead."""
        self._short: dict[bytes, None] = {}
        self._effects: list[Effect] = []
        self._values = 0

    # --- owners ------------------------------------------------------------------------------------------------------

    def declare(
        self,
        owner: bytes,
        object_id: bytes,
        request: int,
        size: int,
        count: int,
        nodes: Iterable[bytes],
        deadline_ms: float,
        is_new: bool = False,
        verify: bool = False,
    ) -> None:
        """Keeps `count` copies of an object, which the owner believes to be on the live `nodes`. With `is_new`, no
        other copy counts."""
        former = copies = self.sets.get(object_id)
        known = dict.fromkeys(nodes)
        if copies is None or is_new:
            self._values += 1
            copies = self.sets[object_id] = CopySet(owner, size, self._values)
            if former is not None:
                copies.touched = former.touched
        copies.count = count
        copies.request = request
        copies.size = size
        copies.searched = False
        copies.deadline_ms = deadline_ms if copies.deadline_ms is None else copies.deadline_ms
        copies.nodes.update(known)
        copies.touched.update(known)
        if verify:
            self._verify(object_id, copies)
        self._changed[object_id] = None

    def on_drained(self, object_id: bytes, from_node: bytes, to_node: bytes) -> None:
        """A draining node has given its copy to another."""
        if (copies := self.sets.get(object_id)) is not None:
            copies.touched[to_node] = None
            if from_node in copies.nodes:
                del copies.nodes[from_node]
                copies.nodes[to_node] = None
                self._changed[object_id] = None

    def free(self, object_id: bytes) -> Iterable[bytes]:
        """Forgets an object, and returns the nodes on which to free it."""
        for table in (self._changed, self._timed, self._short):
            table.pop(object_id, None)
        copies = self.sets.pop(object_id, None)
        return copies.touched if copies is not None else ()

    def forget_owner(self, owner: bytes) -> None:
        """Forgets the declarations of an owner that has ended. Its copies end with it, or its successor declares them
        again."""
        for object_id in [x for x, copies in self.sets.items() if copies.owner == owner]:
            self.free(object_id)

    # --- nodes -------------------------------------------------------------------------------------------------------

    def on_node(self, node_id: bytes, draining: bool) -> None:
        """A node that is not a driver's has joined, or has begun to drain."""
        self._counted[node_id] = None
        set_member(self.targets, node_id, not draining)
        self.on_reachable(node_id)

    def on_reachable(self, node_id: bytes) -> None:
        for object_id in self._short:
            self.sets[object_id].refused.pop(node_id, None)
        self._changed.update(self._short)

    def on_unreachable(self, node_id: bytes, why: str) -> None:
        """The node's answers may never come."""
        for object_id in [*self._short, *self._changed]:
            if node_id in (copies := self.sets[object_id]).asked:
                del copies.asked[node_id]
                copies.refused[node_id] = None
                copies.why = why
                self._changed[object_id] = None

    def on_dead(self, node_id: bytes, why: str) -> None:
        for table in (self.targets, self._counted, self._given):
            table.pop(node_id, None)
        self.on_unreachable(node_id, why)
        self._changed.update(self._short)
        for object_id, copies in self.sets.items():
            copies.touched.pop(node_id, None)
            if node_id in copies.nodes:
                del copies.nodes[node_id]
                copies.refused.clear()  # it may have been their source
                self._changed[object_id] = None

    def asked_nodes(self) -> list[bytes]:
        return [node_id for object_id in self._short for node_id in self.sets[object_id].asked]

    def on_answer(self, node_id: bytes, object_id: bytes, value: int, error: str) -> None:
        copies = self.sets.get(object_id)
        if copies is None or value != copies.value:
            return
        if not error:
            copies.nodes[node_id] = None
        else:
            copies.nodes.pop(node_id, None)
            copies.refused[node_id] = None
            copies.why = error
        copies.asked.pop(node_id, None)
        self._changed[object_id] = None

    def on_searched(self, search: Search, node_id: bytes | None) -> None:
        copies = self.sets.get(search.object_id)
        if copies is not None and copies.value == search.value:
            copies.searching = False
            self._changed[search.object_id] = None
            if node_id is not None:
                self._ask(node_id, search.object_id, copies)

    # --- planning ----------------------------------------------------------------------------------------------------

    @property
    def has_timers(self) -> bool:
        """Whether `on_tick` is needed."""
        return bool(self._timed)

    def on_tick(self, now_ms: float) -> None:
        for object_id in self._timed:
            copies = self.sets[object_id]
            if copies.retry_ms is not None and now_ms >= copies.retry_ms:
                copies.retry_ms = None
                copies.rounds = copies.rounds + 1
                copies.refused.clear()
            elif copies.deadline_ms is None or now_ms < copies.deadline_ms:
                continue
            self._changed[object_id] = None

    def plan(self, now_ms: float) -> list[Effect]:
        """The effects of the events since the last call."""
        changed, self._changed = self._changed, {}
        nearby = self._nearby() if changed else {}
        for object_id in changed:
            self._review(object_id, self.sets[object_id], nearby, now_ms)
        effects, self._effects = self._effects, []
        return effects

    def _review(self, object_id: bytes, copies: CopySet, nearby: Mapping[bytes, float], now_ms: float) -> None:
        if not (copies.nodes or copies.asked or copies.searched):
            copies.searched = copies.searching = True
            self._effects.append(Search(object_id, copies.value))
        if any(map(self._is_reachable, copies.nodes)):
            self._request_copies(object_id, copies, nearby)
        is_exposed = bool(copies.nodes) and self._is_exposed(copies)
        short = self._lacking(copies) > 0
        hopeful = short and bool(copies.nodes) and any(x not in copies.nodes for x in self.targets)
        if not hopeful and not (is_exposed and any(x in self.targets for x in self._domains.stable)):
            copies.retry_ms = None
            copies.rounds = 0
            copies.refused.clear()
        elif copies.retry_ms is None and not copies.asked:
            copies.retry_ms = now_ms + PAUSE_MS.pause(copies.rounds)
        self._settle_and_report(object_id, copies, short, hopeful, now_ms)
        set_member(self._short, object_id, short or is_exposed or bool(copies.asked))
        set_member(self._timed, object_id, copies.retry_ms is not None or copies.deadline_ms is not None)

    def _request_copies(self, object_id: bytes, copies: CopySet, nearby: Mapping[bytes, float]) -> None:
        while len(copies.refused) < REFUSALS_MAX:
            node_id, may_refuse = self._choose(copies, nearby)
            if not node_id:
                break
            self._given[node_id] += copies.size
            self._ask(node_id, object_id, copies, may_refuse)

    def _settle_and_report(self, object_id: bytes, copies: CopySet, short: bool, hopeful: bool, now_ms: float) -> None:
        """Settles the declaration if waiting is of no more use, and tells the owner of that or of changed copies."""
        waited = copies.deadline_ms is not None
        if copies.deadline_ms is not None and not (copies.asked or copies.searching):
            if not hopeful or now_ms >= copies.deadline_ms:
                copies.deadline_ms = None
        settled = copies.deadline_ms is None
        nodes = tuple(copies.nodes)
        if (waited and settled) or (nodes != copies.reported and (settled or copies.reported)):
            copies.reported = nodes
            missing = self._explain(copies, hopeful) if short else ""
            is_safe = any(x in self._domains.stable for x in nodes)
            timed_out = waited and settled and hopeful
            self._effects.append(
                Report(copies.owner, object_id, copies.request, nodes, settled, missing, is_safe, timed_out)
            )

    def _lacking(self, copies: CopySet, expected: Iterable[bytes] = ()) -> int:
        return copies.count - sum(x in self._counted for x in {*copies.nodes, *expected})

    def _explain(self, copies: CopySet, hopeful: bool) -> str:
        if not copies.nodes:
            return "all of its copies are lost"
        if hopeful:
            return copies.why or "the other nodes are unreachable"
        return f"only {len(self.targets)} of the cluster's nodes can take copies"

    def _is_exposed(self, copies: CopySet, expected: Iterable[bytes] = ()) -> bool:
        nodes = (*copies.nodes, *expected)
        return self._domains.is_exposed(nodes) if copies.count > 1 else self._domains.stable.keys().isdisjoint(nodes)

    def exposed(self) -> tuple[int, str]:
        """How many objects have tried in vain to get a copy on a stable node, and one of the reasons."""
        found = [x for x in map(self.sets.__getitem__, self._short) if x.nodes and x.deadline_ms is None]
        found = list(filter(self._is_exposed, found))
        return len(found), found[-1].why if found else ""

    def _choose(self, copies: CopySet, nearby: Mapping[bytes, float]) -> tuple[bytes, bool]:
        """The next node to ask, if any, and whether it may refuse."""
        is_lacking = self._lacking(copies, copies.asked) > 0
        is_exposed = self._is_exposed(copies, copies.asked)
        if not is_lacking and not is_exposed:
            return b"", False
        taken = {*copies.nodes, *copies.asked}

        def is_able(node_id: bytes) -> bool:
            unused = node_id not in taken and node_id not in copies.refused
            return unused and node_id in self.targets and self._is_reachable(node_id)

        def load_of(node_id: bytes) -> tuple[bool, int]:
            return nearby.get(node_id, 0.0) > STORE_FULL, self._given[node_id]

        able = [*filter(is_able, self._domains.stable)] if is_exposed else []
        if is_lacking:
            able = [*dict.fromkeys((*able, *([*filter(is_able, nearby)] or filter(is_able, self.targets))))]
        elif copies.count == 1 and self._node_id in able:
            able = [self._node_id]
        best = self._domains.rank(able, taken & self._counted.keys(), self._node_id, 1, load_of)
        if not best:
            return b"", False
        has_choice = not is_lacking or any(x not in self._domains.stable for x in able)
        return best[0], is_exposed and has_choice and best[0] in self._domains.stable

    def _verify(self, object_id: bytes, copies: CopySet) -> None:
        """Nodes that have yet to answer are asked again: their copy may have been freed since the first request."""
        for node_id in {**copies.nodes, **copies.asked}:
            if node_id in self.targets and self._is_reachable(node_id):
                self._ask(node_id, object_id, copies)

    def _ask(self, node_id: bytes, object_id: bytes, copies: CopySet, may_refuse: bool = False) -> None:
        sources = [x for x in copies.nodes if x != node_id and self._is_reachable(x)] or [node_id]
        copies.asked[node_id] = copies.touched[node_id] = None
        source = sources[copies.rounds % len(sources)]
        self._effects.append(Take(node_id, object_id, copies.owner, copies.size, source, copies.value, may_refuse))
