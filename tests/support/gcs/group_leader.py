"""A GCS state with the managers of actors and placement groups, for tests that play the nodes."""

from __future__ import annotations

from math import inf
from typing import Any

from support.gcs.gcs_states import JOB, N1, N2, N3, ident
from support.gcs.group_checks import actor_manager

from ftray.base.wire.group_messages import CommitBundles, PrepareBundles, ReturnBundles
from ftray.gcs.state import commands as c
from ftray.gcs.state.effects import Effect, Submit, ToNode
from ftray.gcs.state.group_manager import GroupManager
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import GroupRecord, Result
from property_tests.validators.gcs_state import violations

G = ident("g")
H = ident("h")


class Leader:
    """A state with both managers on it."""

    def __init__(self, *cpus: float) -> None:
        self.state = GcsState(b"C" * 16)
        self.now_ms = 1_000.0
        self.lead()
        for node_id, cpu in zip((N1, N2, N3), cpus):
            self.node(node_id, cpu)
        self.do(c.AddJob(JOB, b"D" * 16, 7, N1, "main.py", "ns"))

    def lead(self) -> None:
        self.actors = actor_manager(self.state)
        self.groups = GroupManager(self.state, self.actors.placement)

    def node(self, node_id: bytes, cpu: float, life: int = 1) -> None:
        self.do(c.RegisterNode(node_id, "unix:/n", {"CPU": cpu}, {}, life, "host", 1))

    def do(self, command: Any) -> Result:
        result = self.state.apply(b"", 0, command)
        assert violations(self.state) == []
        changes = self.state.take_changes()
        self.actors.on_changes(changes)
        self.groups.on_changes(changes)
        return result

    def create(self, group_id: bytes, *cpus: float, strategy: str = "SPREAD") -> None:
        bundles = [{"CPU": each} for each in cpus]
        assert self.do(c.CreateGroup(group_id, JOB, None, b"", bundles, strategy, detached=True)).ok

    def plan_once(self) -> list[Effect]:
        self.groups.claim_for_repairs(self.state, self.now_ms)
        return [*self.actors.plan(self.state, self.now_ms), *self.groups.plan(self.state, self.now_ms)]

    def plan(self) -> list[Effect]:
        """Effects, with what is submitted carried out, until nothing is left to do."""
        found: list[Effect] = []
        while effects := self.plan_once():
            for effect in effects:
                if isinstance(effect, Submit):
                    result = self.do(effect.command)
                    self.actors.on_result(effect.command, result)
                    self.groups.on_result(self.state, effect.command, result)
                else:
                    found.append(effect)
        return found

    def answer(self, effects: list[Effect]) -> list[Effect]:
        """Nodes carry out requests until none is left. Returns all the requests."""
        told = list(effects)
        while effects:
            for effect in effects:
                match effect:
                    case ToNode(node, PrepareBundles(group, attempt, _)):
                        assert self.do(c.BundlesPrepared(group, attempt, node)).ok
                    case ToNode(node, CommitBundles(group, attempt)):
                        assert self.do(c.BundlesCommitted(group, attempt, node)).ok
                    case ToNode(node, ReturnBundles(group, attempt, reason)):
                        self.do(c.BundlesReturned(group, attempt, node, reason))
            effects = self.plan()
            told += effects
        return told

    def group(self, group_id: bytes = G) -> GroupRecord:
        record = self.state.group(group_id)
        assert record is not None
        return record

    def wait_ms(self) -> None:
        wake_ms = self.groups.next_wake_ms()
        assert wake_ms < inf
        self.now_ms = max(self.now_ms, wake_ms)
