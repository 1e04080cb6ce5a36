"""The actor of a durable `Queue`. Its replies are those of the ordinary queue's actor (`queue_actor.py`).

Role: shell around `queue_contents.py`, run as a durable actor. A blocked call has changed no item
(`durable/log/blocked.py`). Calls are logged between snapshots, so their cost does not grow with the queue.

Rule: only calls change the state. So the actor calls itself when a consumer has ended. After a restart, it watches the
consumers in its state again.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ftray.api.actor import method
from ftray.api.context import get_runtime_context
from ftray.exceptions import ActorExit
from ftray.features.current_core import core_or_none, get_core
from ftray.features.durable.log.blocked import Block, Expire
from ftray.owner.shell.objects.refs import unreported
from ftray.util.queue_consumers import ConsumerWatch, report
from ftray.util.queue_contents import MAX_ATTEMPTS, Consumer, Failure, QueueContents

_not_repeated = method(idempotent=True)
"""A later attempt repeats only the calls that put items, and a durable actor's `get`."""


class DurableQueueActor:
    __ftray_deterministic__ = True
    """Replays are not checked, since users' items may have no stable hash."""
    __ftray_internal__ = True

    def __init__(self, maxsize: int, max_attempts: int = MAX_ATTEMPTS) -> None:
        self._contents = QueueContents(maxsize, max_attempts)
        self._closed = False
        self._watch = ConsumerWatch(_release_soon)

    def __getstate__(self) -> dict[str, Any]:
        return {"_contents": self._contents, "_closed": self._closed}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._closed = state["_closed"]
        if "_contents" in state:
            self._contents = state["_contents"]
        else:  # the state of 0.2.0 and 0.3.0
            self._contents = QueueContents(state["_maxsize"], MAX_ATTEMPTS)
            self._contents.items = state["_items"]
        self._watch = ConsumerWatch(_release_soon)
        for consumer in self._contents.blocks if core_or_none() is not None else ():
            self._watch.add(consumer)

    @_not_repeated
    def qsize(self) -> int:
        return len(self._contents.items)

    def put(self, item: Any, timeout: float | None) -> bool | Block | None:
        if self._closed:
            return False
        if self._contents.room() <= 0:
            return _wait(timeout)
        self._contents.items.append(item)
        return True

    def get(self, timeout: float | None) -> Any:
        if self._contents.items:
            return (self._contents.pop(),)
        return False if self._closed else _wait(timeout)

    @_not_repeated
    def withdraw(self, task_id: bytes) -> Expire:
        """Ends a blocked call, as its timeout would."""
        return Expire(task_id)

    @_not_repeated
    def give_back(self, answer: Any) -> None:
        """Puts back the item, if any, of a `get` whose caller has stopped waiting."""
        if answer:
            self._contents.give_back(list(answer))

    @_not_repeated
    def give_back_batch(self, answer: Any) -> None:
        if isinstance(answer, list):
            self._contents.give_back(answer)

    def put_batch(self, items: list[Any]) -> bool | tuple[int]:
        if self._closed:
            return False
        if len(items) > self._contents.room():
            return (max(0, self._contents.room()),)
        self._contents.items += items
        return True

    def get_batch(self, count: int) -> Any:
        if self._closed:
            return False
        if count > len(self._contents.items):
            return (len(self._contents.items),)
        return [self._contents.pop() for _ in range(count)]

    @_not_repeated
    def take(self, consumer: Consumer, number: int, count: int, timeout: float | None) -> Any:
        if self._closed:
            return False
        self._watch.add(consumer)
        if (taken := self._contents.take(consumer, number, count)) is None:
            return _wait(timeout)
        return taken if taken[0] else None

    @_not_repeated
    def finish(self, consumer: Consumer, number: int) -> None:
        self._contents.finish(consumer, number)

    @_not_repeated
    def release(self, consumer: Consumer, number: int, reason: str | None) -> None:
        self._watch.add(consumer)
        report(self._contents.release(consumer, number, reason))

    @_not_repeated
    def release_all(self, consumer: Consumer, reason: str) -> None:
        report(self._contents.release_all(consumer, reason))

    @_not_repeated
    def unfinished(self) -> int:
        return self._contents.unfinished()

    @_not_repeated
    def join(self, timeout: float | None) -> bool | Block | None:
        if self._closed:
            return False
        return _wait(timeout) if self._contents.unfinished() else True

    @_not_repeated
    def failures(self, clear: bool) -> list[Failure]:
        return self._contents.failures(clear)

    @_not_repeated
    def close(self) -> None:
        """Lets the blocked calls reply before `stop`."""
        self._closed = True

    @_not_repeated
    def stop(self) -> None:
        raise ActorExit


def _wait(timeout: float | None) -> Block | None:
    return None if timeout == 0 else Block(timeout)


def _release_soon(consumer: Consumer, reason: str) -> None:
    get_core().callbacks.submit(partial(_call_release_all, consumer, reason))


def _call_release_all(consumer: Consumer, reason: str) -> None:
    unreported(get_runtime_context().current_actor.release_all.remote(consumer, reason))
