"""An actor that implements a checker model, such as a queue, and its concurrent clients.

Role: an ordinary program on ftray, for workloads. The actor journals each call before it replies, and replays the
journal on restart. A retried call gets its original result.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

import ftray
from ftray.chaos.checkers import models
from ftray.chaos.checkers.history import Value
from ftray.chaos.trace import traced

from .base import WorkloadContext
from .clients import Clients

CLIENTS = 3
CALL_S = 0.005

Call = tuple[str, tuple[Value, ...]]
"""An action and its arguments."""


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Journaled:
    """Implements `model`, the name of a class in `checkers/models.py`, with a journal."""

    def __init__(self, trace: str, name: str, path: str, model: str) -> None:
        with traced(trace, f"{name}/constructor"):
            self.trace = trace
            self.name = name
            self.path = path
            self.model: models.Model = getattr(models, model)()
            self.state = self.model.initial()
            self.answers: dict[tuple[str, int], Value] = {}
            if os.path.exists(self.path):
                with open(self.path, encoding="utf-8") as file:
                    for line in file:
                        client, sequence, action, arguments = json.loads(line)
                        self.take(client, sequence, action, arguments)

    def take(self, client: str, sequence: int, action: str, arguments: Sequence[Value]) -> None:
        self.state, self.answers[client, sequence] = self.model.apply(self.state, action, tuple(arguments))

    def call(self, client: str, sequence: int, action: str, arguments: Sequence[Value]) -> Value:
        """Applies the call at most once and returns its result."""
        with traced(self.trace, f"{self.name}/{client}/{sequence}"):
            time.sleep(CALL_S)
            if (client, sequence) not in self.answers:
                with open(self.path, "a", encoding="utf-8") as file:
                    file.write(json.dumps([client, sequence, action, arguments]) + "\n")
                self.take(client, sequence, action, arguments)
            return self.answers[client, sequence]


def use(
    context: WorkloadContext,
    title: str,
    model: str,
    draw: Callable[[Random, str, int], Call],
    calls: int,
    find: Callable[[Any], Any] = lambda actor: actor,
    **options: Any,
) -> None:
    """Runs a round. `draw` chooses each call from the client's name and sequence number. `find` returns the actor
    handle before each call. Raises WrongError if the history is not linearizable."""
    path = context.file_of(title)
    actor = Journaled.options(**options).remote(context.trace, title, path, model)  # type: ignore[attr-defined]
    clients = Clients(context, title)

    def call(who: str, sequence: int, action: str, *arguments: Value) -> Value:
        result: Value = ftray.get(find(actor).call.remote(who, sequence, action, arguments))
        return result

    def client(who: str, rng: Random) -> None:
        for sequence in range(calls):
            action, arguments = draw(rng, who, sequence)
            clients.do(who, partial(call, who, sequence), action, *arguments)

    clients.run(CLIENTS, client)
    clients.check_linearizable(getattr(models, model)())
    os.unlink(path)
