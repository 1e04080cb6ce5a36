"""Sends many requests at once, and collects the answers that arrive before a deadline.

Role: shell, under the reactor's lock. The requests may go to workers, nodes or the GCS.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from ftray.base.wire.reactor import Reactor

type Cancel = Callable[[], object]
type Request[A] = Callable[[Callable[[A], None]], Cancel | None]
"""Starts a request, given the function that takes its answer. It may return a function that cancels the request."""


def gather[K, A](
    reactor: Reactor, requests: Mapping[K, Request[A]], timeout_ms: float, done: Callable[[dict[K, A]], object]
) -> None:
    """Calls `done` once, perhaps at once, with the answers in the order of their arrival.

    At the timeout, the requests without an answer are cancelled and left out.
    """
    answers: dict[K, A] = {}
    unanswered: dict[K, Cancel | None] = dict.fromkeys(requests)

    def on_answer(key: K, answer: A) -> None:
        if key in unanswered:
            del unanswered[key]
            answers[key] = answer
            if not unanswered:
                timer.cancel()
                done(answers)

    def on_timeout() -> None:
        while unanswered:
            if (cancel := unanswered.popitem()[1]) is not None:
                cancel()
        done(answers)

    if not requests:
        done(answers)
        return
    timer = reactor.call_later(timeout_ms, on_timeout)
    for key, request in requests.items():
        cancel = request(partial(on_answer, key))
        if key in unanswered:
            unanswered[key] = cancel
