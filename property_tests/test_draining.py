"""A draining node under any events: everything is transferred in time, and nothing transferable is abandoned."""

from __future__ import annotations

from collections.abc import Hashable

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.raylet.scheduling import draining as d
from ftray.raylet.scheduling.bundles import BundleToken

OTHERS = (b"k", b"m", b"n")
TASKS_MS = 1_000.0
ONCE = (d.RecallLease, d.EndTask, d.MoveActor, d.EndActor, d.ReturnBundles, d.StartOwnerTransfer)
numbers = st.integers(0, 5)


class DrainMachine(RuleBasedStateMachine):
    """A node and others that do what they are asked, in any order, late or never."""

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = 0.0
        self.drain = d.Drain(0.0, TASKS_MS)
        self.nodes = dict.fromkeys(OTHERS, 0.1)
        self.tasks: set[int] = set()
        self.actors: dict[Hashable, bool] = {}
        self.bundles: dict[BundleToken, bool] = {}
        self.objects: dict[bytes, d.Primary] = {}
        self.owners: dict[bytes, bytes] = {}
        """Workers here, and what each owns: that leaves after them."""
        self.asked: list[d.Effect] = []
        """The effects that are still to run."""
        self.ever: set[d.Effect] = set()
        self.lost: dict[str, int] | None = None

    @initialize(
        tasks=st.sets(numbers), actors=st.dictionaries(numbers, st.booleans(), max_size=3),
        bundles=st.dictionaries(numbers, st.booleans(), max_size=3), objects=st.dictionaries(numbers, numbers),
        owners=st.sets(numbers),
    )  # fmt: skip
    def begin(
        self, tasks: set[int], actors: dict[int, bool], bundles: dict[int, bool], objects: dict[int, int],
        owners: set[int],
    ) -> None:  # fmt: skip
        self.tasks = tasks
        self.actors = {**actors}
        self.bundles = {BundleToken(b"%d" % number, 1): busy for number, busy in bundles.items()}
        self.objects = {b"%d" % number: d.Primary(size) for number, size in objects.items()}
        self.owners = {b"w%d" % number: b"of w%d" % number for number in owners}
        self.look()

    def here(self) -> d.NodeContents:
        return d.NodeContents(
            tuple(self.tasks), dict(self.actors), dict(self.bundles), dict(self.objects), tuple(self.owners)
        )

    @precondition(lambda self: self.lost is None)
    @rule()
    def look(self) -> None:
        late = self.now_ms >= TASKS_MS
        for effect in self.drain.plan(self.here(), self.nodes, self.now_ms):
            if isinstance(effect, ONCE):
                assert effect not in self.ever, "it was asked before"
                self.ever.add(effect)
            if isinstance(effect, d.Finish):
                self.lost = effect.lost
                assert effect.lost == self.here().left()
                assert not effect.lost or self.now_ms >= TASKS_MS + d.STUCK_MS
                continue
            assert late or not isinstance(effect, d.EndTask | d.EndActor), "it had time"
            if isinstance(effect, d.Send):
                assert effect.node_id in self.nodes
                inflight_bytes = {x for each in self.asked if isinstance(each, d.Send) for x in each.object_ids}
                assert not inflight_bytes.intersection(effect.object_ids), "another node has it by now"
            self.asked.append(effect)

    @rule(ms=st.sampled_from([1.0, 20.0, 500.0, 5_000.0]))
    def time_passes(self, ms: float) -> None:
        self.now_ms += ms

    @rule(number=numbers)
    def a_task_ends(self, number: int) -> None:
        self.tasks.discard(number)

    @rule(number=numbers)
    def nothing_runs_in_a_bundle_any_more(self, number: int) -> None:
        if BundleToken(b"%d" % number, 1) in self.bundles:
            self.bundles[BundleToken(b"%d" % number, 1)] = False

    @precondition(lambda self: self.asked)
    @rule(number=st.integers(0, 20), refuses=st.booleans())
    def somebody_does_what_was_asked(self, number: int, refuses: bool) -> None:
        effect = self.asked.pop(number % len(self.asked))
        match effect:
            case d.EndTask(lease_id):
                self.tasks.discard(lease_id)
            case d.MoveActor(token) | d.EndActor(token):
                self.actors.pop(token, None)
            case d.ReturnBundles(bundles):
                self.bundles.pop(bundles, None)
            case d.StartOwnerTransfer(worker_id) if worker_id in self.owners:  # a slow one is asked again, with `now`
                self.objects[self.owners.pop(worker_id)] = d.Primary(1)
            case d.Send(_, object_ids):
                for object_id in object_ids:
                    if refuses:
                        self.drain.on_send_failed(object_id)
                    else:
                        self.objects.pop(object_id, None)

    def _forget(self, node_id: bytes) -> None:
        self.asked = [each for each in self.asked if not isinstance(each, d.Send) or each.node_id != node_id]

    @rule(node_id=st.sampled_from(OTHERS))
    def a_connection_breaks(self, node_id: bytes) -> None:
        self._forget(node_id)
        self.drain.unanswered(node_id)

    @rule(node_id=st.sampled_from(OTHERS))
    def a_node_dies(self, node_id: bytes) -> None:
        if len(self.nodes) > 1 and self.nodes.pop(node_id, None) is not None:
            self._forget(node_id)
            self.drain.unanswered(node_id)  # its link is gone, too

    @rule(node_id=st.sampled_from(OTHERS), used=st.sampled_from([0.1, 0.9]))
    def a_node_joins_or_fills(self, node_id: bytes, used: float) -> None:
        self.nodes[node_id] = used

    def teardown(self) -> None:
        """Whatever has happened: if the others answer from now on, all leaves."""
        for _ in range(10):
            if self.lost is not None:
                return
            while self.asked:
                self.somebody_does_what_was_asked(0, False)
            self.bundles = dict.fromkeys(self.bundles, False)
            self.now_ms = max(self.now_ms + 20.0, TASKS_MS)
            self.look()
        raise AssertionError(f"it never ends: {self.here()}")


TestDrains = DrainMachine.TestCase
TestDrains.settings = sequences()
