"""Pauses actors and generators whose consumers have enough to read.

Role: pure, a part of the owner's backpressure. `backpressure.py` decides whether a pipeline is saturated, and
`pipelines.py` has the terms. The worker's half is `worker/execution/output_pauses.py`.

Rules:
- A source is paused only if each of its next results goes to a saturated consumer.
- A pause expires unless it is renewed, so no lost message or stopped owner can hang a source.
- An actor is never paused for a consumer that waits for that actor through a chain of pauses, which would deadlock.

Rejected: holding back an actor's calls in the owner (they are sent before the size of their results is known).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, Final

from ftray.owner.effects import Effects
from ftray.owner.tasks.effects import (
    PauseSource,
)
from ftray.owner.tasks.pipelines import SEARCHED_MAX, Consumer, Consumers, Pipeline, Source
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import SENT

PAUSE_MS: Final = 2_000
RENEWAL_MS: Final = PAUSE_MS / 4


class SourcePauses:
    """The paused sources of one owner.

    `saturated_pipeline(consumers, task)` returns one of their pipelines that needs no more results from the task's
    source. `on_paused` and `on_resumed` are called with a pipeline that has gained or lost a paused source.
    """

    def __init__(
        self,
        consumers: Consumers,
        saturated_pipeline: Callable[[tuple[Consumer, ...], TaskRecord], Pipeline | None],
        on_paused: Callable[[Pipeline], None],
        on_resumed: Callable[[Pipeline], None],
        effects: Effects,
    ) -> None:
        self._consumers = consumers
        self._saturated_pipeline = saturated_pipeline
        self._on_paused = on_paused
        self._on_resumed = on_resumed
        self._paused: dict[Any, Source] = {}
        """The paused sources, by `Source.key`."""
        self._effects = effects

    def on_output(self, source: Source, now_ms: float) -> None:
        """A source has stored a result. If it is paused, its worker has missed the request or has been replaced."""
        known = self._paused.get(source.key, source)
        known.worker_id = source.worker_id
        known.endpoint = source.endpoint
        known.renewal_ms = 0.0
        self.review(known, now_ms)

    def review(self, source: Source, now_ms: float) -> None:
        """Starts, renews or ends the pause of a source."""
        former = source.paused_for
        pipeline = self._pipeline_to_pause_for(source)
        if pipeline is not former:
            source.paused_for = pipeline
            if former is not None:
                del former.sources[source]
                del self._paused[source.key]
                self._on_resumed(former)
            if pipeline is None:
                self._effects.append(PauseSource(source, 0))
            else:
                self._paused[source.key] = source
                pipeline.sources[source] = None
                self._on_paused(pipeline)
        if pipeline is not None and source.renewal_ms <= now_ms:
            source.renewal_ms = now_ms + RENEWAL_MS
            self._effects.append(PauseSource(source, PAUSE_MS))

    def _pipeline_to_pause_for(self, source: Source) -> Pipeline | None:
        """A saturated pipeline that gets the source's next result, if its later results are not needed either."""
        first = None
        for consumers in self._consumers_of(source):
            if any(self._waits_for(consumer.actor, source.task.actor) for consumer in consumers):
                return None
            if (pipeline := self._saturated_pipeline(consumers, source.task)) is None:
                return None
            first = first or pipeline
        return first

    def _consumers_of(self, source: Source) -> Iterator[tuple[Consumer, ...]]:
        """The consumers of a generator, or those of each of an actor's next and latest calls, which a pause delays."""
        task = source.task
        if source.is_generator:
            if task.state is SENT and not task.cancelled:
                yield self._consumers.usual(task)
            return
        calls = task.actor.inflight.values()
        for call in chain(islice(calls, SEARCHED_MAX // 2), islice(reversed(calls), 2)):
            yield () if call.attempt else self._consumers.of_results(call)

    def _waits_for(self, actor: Any, other: Any) -> bool:
        """Whether `actor` is `other`, or waits for it through a chain of pauses."""
        for _ in range(SEARCHED_MAX):
            source = self._paused.get(actor)
            if actor is other or source is None or source.paused_for is None:
                break
            actor = source.paused_for.consumer.actor
        return actor is not None and actor is other
