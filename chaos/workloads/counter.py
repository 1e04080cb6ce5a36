"""Concurrent clients increment a counter actor. A retried call counts once.

Role: an ordinary program on ftray. The actor writes each increment to a file before it replies, and reads the file on
restart. Its state thus survives the death of its process or node.

Each round's history must be linearizable, which fails if an old incarnation keeps counting.
"""

from __future__ import annotations

import json
import os
import time
from random import Random

import ftray
from ftray.chaos.checkers.history import Value
from ftray.chaos.checkers.models import ExactlyOnceCounter
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext
from .clients import Clients

CLIENTS = 3
CALLS = 25
CALL_S = 0.005


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Counter:
    """Counts each (client, sequence) once."""

    def __init__(self, trace: str, name: str, path: str) -> None:
        with traced(trace, f"{name}/constructor"):
            self.trace = trace
            self.name = name
            self.path = path
            self.totals: dict[tuple[str, int], int] = {}
            self.total = 0
            if os.path.exists(path):
                with open(path, encoding="utf-8") as file:
                    for line in file:
                        client, sequence, self.total = json.loads(line)
                        self.totals[client, sequence] = self.total

    def increment(self, client: str, sequence: int, amount: int) -> int:
        """Returns the new total."""
        with traced(self.trace, f"{self.name}/{client}/{sequence}"):
            time.sleep(CALL_S)
            if (client, sequence) not in self.totals:
                self.total += amount
                with open(self.path, "a", encoding="utf-8") as file:
                    file.write(json.dumps([client, sequence, self.total]) + "\n")
                self.totals[client, sequence] = self.total
            return self.totals[client, sequence]

    def read(self) -> int:
        return self.total


class Counting:
    """Increments a new counter in each round and checks the history."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        name = f"counter/{self._context.driver}/{number}"
        path = self._context.file_of(name)
        counter = Counter.remote(self._context.trace, name, path)  # type: ignore[attr-defined]
        clients = Clients(self._context, name)

        def call(action: str, *arguments: Value) -> Value:
            return int(ftray.get(counter.increment.remote(*arguments)))

        def client(who: str, rng: Random) -> None:
            for sequence in range(1, CALLS + 1):
                clients.do(who, call, "increment", who, sequence, 1)

        clients.run(CLIENTS, client)
        clients.check_counted_once(ftray.get(counter.read.remote()))
        clients.check_linearizable(ExactlyOnceCounter())
        os.unlink(path)


def make(context: WorkloadContext) -> Workload:
    return Counting(context)
