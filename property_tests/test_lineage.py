"""An owner's lineage, against a model that records every task and searches for the needed ones.

Lost results can be made again whenever the rules say so, with each task run once and after its arguments; and when
nobody holds anything, nothing is remembered.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from support.plugins.hypothesis_profiles import SEQUENCES, sequences, until_found

from ftray.owner.lineage.table import Lineage, LineageEntry

picks = st.integers(0, 1_000)
BYTES_MAX = 20


@dataclass
class Ran:
    """The model's record of a task."""

    needs: list[bytes]
    results: set[bytes]
    held: set[bytes] = field(default_factory=set)
    forgotten: bool = False


class Tasks(RuleBasedStateMachine):
    """Tasks end, their results are released, and some are lost."""

    bytes_max = 1_000_000
    crowded = False

    def __init__(self) -> None:
        super().__init__()
        self.lineage = Lineage(self.bytes_max)
        self.ran: dict[bytes, Ran] = {}
        self.forgotten: set[bytes] = set()

    def held(self) -> list[bytes]:
        return sorted(object_id for task in self.ran.values() for object_id in task.held)

    def noted(self, gone: list[LineageEntry]) -> None:
        for each in gone:
            assert each.task_id not in self.forgotten, "forgotten twice"
            assert self.crowded or not self.ran[each.task_id].held, "forgotten though a result is held"
            self.forgotten.add(each.task_id)

    @rule(arguments=st.lists(picks, max_size=3), results=st.integers(1, 2))
    def end(self, arguments: list[int], results: int) -> None:
        """A task has returned whose arguments were results that were still referenced."""
        held = [x for x in self.held() if x[:16] not in self.forgotten]
        needs = list(dict.fromkeys(held[number % len(held)] for number in arguments)) if held else []
        task_id = len(self.ran).to_bytes(16, "big")
        made = {task_id + index.to_bytes(4, "little") for index in range(results)}
        self.ran[task_id] = Ran(needs, made, set(made))
        self.noted(self.lineage.keep(task_id, task_id, 5, made, needs))

    @precondition(lambda self: self.held())
    @rule(number=picks)
    def let_go(self, number: int) -> None:
        object_id = self.held()[number % len(self.held())]
        self.ran[object_id[:16]].held.discard(object_id)
        self.noted(self.lineage.freed(object_id))

    def matters(self) -> set[bytes]:
        """The tasks of which a result is held, and all that these could need."""
        left = [task_id for task_id, task in self.ran.items() if task.held and task_id not in self.forgotten]
        found = set(left)
        while left:
            for object_id in self.ran[left.pop()].needs:
                if object_id[:16] not in found:
                    found.add(object_id[:16])
                    left.append(object_id[:16])
        return found

    @precondition(lambda self: any(x[:16] not in self.forgotten for x in self.held()))
    @rule(number=picks)
    def lose(self, number: int) -> None:
        """A result is made again."""
        held = self.held()
        known = [x for x in held if x[:16] not in self.forgotten]
        object_id = known[number % len(known)]
        there = set(held) - {object_id}
        order = self.lineage.plan(object_id, there.__contains__)
        assert order[-1].task_id == object_id[:16]
        assert len({each.task_id for each in order}) == len(order), "a task would run twice"
        for each in order:
            assert all(x in there for x in self.ran[each.task_id].needs), "before its arguments"
            there |= self.ran[each.task_id].results

    @invariant()
    def remembers_what_matters(self) -> None:
        assert set(self.lineage.tasks) == self.matters()

    def teardown(self) -> None:
        for object_id in self.held():
            self.ran[object_id[:16]].held.discard(object_id)
            self.noted(self.lineage.freed(object_id))
        assert not self.lineage.tasks and not self.lineage._bytes


class Crowded(Tasks):
    """The same with room for four tasks."""

    bytes_max = BYTES_MAX
    crowded = True

    @invariant()
    def keeps_to_its_budget(self) -> None:
        assert self.lineage._bytes <= BYTES_MAX


TestTasks = Tasks.TestCase
TestTasks.settings = sequences()
TestCrowded = Crowded.TestCase
TestCrowded.settings = sequences()


def test_arguments_that_are_forgotten_too_early_are_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Planted: a task is forgotten with its last result, even if others need it."""

    def look(self: Lineage, found: LineageEntry, gone: list[LineageEntry]) -> None:
        if not found.held:
            self._forget(found, gone)

    monkeypatch.setattr(Lineage, "_check", look)
    with pytest.raises(AssertionError):
        run_state_machine_as_test(Tasks, settings=until_found(SEQUENCES))
