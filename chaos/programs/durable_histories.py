"""Checks what a durable actor remembers: each call has taken effect exactly once, in its caller's order.

Role: logic. A method may *run* many times, in crashed processes and in replays. Only the state shows its effects.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from chaos.programs.expectations import Expectations
from chaos.programs.records import Outcome
from chaos.programs.steps import Call, Program, Read


class DurableHistories:
    """Checks what durable actors remember of their calls. `runs` counts the runs of each step."""

    def __init__(
        self, program: Program, expectations: Expectations, outcomes: Sequence[Outcome], runs: Mapping[int, int]
    ) -> None:
        self._expectations = expectations
        self._runs = runs
        self._calls = [step for step in program.steps if isinstance(step, Call)]
        self._longest: defaultdict[str, list[int]] = defaultdict(list)
        self._first_read: dict[int, int] = {}
        """A call -> the first read that got its value."""
        makers = program.makers()
        succeeded = {each.step for each in outcomes if not each.error}
        for step in program.steps:
            if isinstance(step, Read) and step.id in succeeded:
                for name in step.refs:
                    self._first_read.setdefault(makers[name].id, step.id)

    def problems(self, asking: Call, history: list[int]) -> Iterator[str]:
        """Finds what is wrong with an actor's history. `history` is the result of the call `asking`."""
        actor = asking.actor
        counts = Counter(history)
        shorter, longer = sorted((history, self._longest[actor]), key=len)
        self._longest[actor] = longer
        if longer[: len(shorter)] != shorter:
            yield f"{actor} remembers the calls {shorter} at one time, and {longer} at another"
        for step, (least, most) in self._limits(asking).items():
            if counts[step] < least:
                yield f"{actor} has lost the effect of call {step}: it remembers {history}"
            elif counts[step] > most:
                yield f"call {step} has taken effect {counts[step]} times: {actor} remembers {history}"
        in_turn = {call.id for call in self._calls if call.actor == actor and not call.fails}
        if (order := [step for step in history if step in in_turn]) != sorted(order):
            yield f"{actor} remembers the driver's calls out of order: {history}"

    def _limits(self, asking: Call) -> dict[int, tuple[int, int]]:
        """How often each call of the actor must and may have taken effect by then."""
        limits = {}
        for call in self._calls:
            read = self._first_read.get(call.id)
            if call.kind == "view":
                limits[call.id] = 0, 0
            elif call.actor == asking.actor:
                certain = call.id <= asking.id and (read is not None or self._expectations.must_take_effect(call))
                limits[call.id] = int(certain), (1 + self._expectations.planned_retries(call)) * (call.id <= asking.id)
            elif call.handle == asking.actor:  # each attempt of that task makes calls of its own
                answered = read is not None and read < asking.id
                limits.update(dict.fromkeys(call.children, (int(answered), self._runs[call.id])))
        return limits
