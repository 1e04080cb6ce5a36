"""Concurrent clients use a durable counter, register or queue. Each round's history must be linearizable.

Role: an ordinary program on ftray. The actors are plain classes with `durable=True`: they save nothing, and do not
recognise repeated calls. They start on a node that faults can hit. One client calls from tasks on all nodes, so that
both sides of a partition have callers.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import ftray
from ftray.chaos.checkers.history import Value
from ftray.chaos.checkers.models import CasRegister, ExactlyOnceCounter, FifoQueue
from ftray.chaos.trace import clock_ms, traced
from ftray.exceptions import ActorDiedError, NodeDiedError, OutOfMemoryError, WorkerCrashedError
from ftray.util.queue import Empty, Queue
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from .base import Workload, WorkloadContext
from .clients import Clients, UnknownOutcomeError
from .fault_log import FaultLog

CLIENTS = 4
CALLS = 40
CALL_S = 0.004
RELAYED = "client-0"
VALUES = 4
CHECKPOINT_EVERY = 7


@ftray.remote(durable=True)
class Cell:
    """A counter and a register."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def call(self, trace: str, name: str, action: str, arguments: tuple[Any, ...]) -> Value:
        with traced(trace, name):
            time.sleep(CALL_S)
            result: Value = getattr(self, action)(*arguments)
            return result

    def read(self) -> Any:
        return self.value

    def increment(self, client: str, sequence: int, amount: int) -> Any:
        self.value += amount
        return self.value

    def write(self, value: int) -> None:
        self.value = value

    def cas(self, expected: int, new: int) -> bool:
        if self.value != expected:
            return False
        self.value = new
        return True


Caller = Callable[[str, str, tuple[Any, ...]], Value]
"""Takes the call's name in the trace, an action and its arguments."""


def call_cell(cell: Any, trace: str, name: str, action: str, arguments: tuple[Any, ...]) -> Value:
    result: Value = ftray.get(cell.call.remote(trace, name, action, arguments))
    return result


def call_queue(queue: Queue, trace: str, name: str, action: str, arguments: tuple[Any, ...]) -> Value:
    with traced(trace, name):
        time.sleep(CALL_S)
        result: Value = None
        if action == "put":
            queue.put(*arguments)
        else:
            with suppress(Empty):
                result = queue.get_nowait()
        return result


@ftray.remote(max_retries=0, num_cpus=0, scheduling_strategy="SPREAD")
def relay(caller: Caller, name: str, action: str, arguments: tuple[Any, ...]) -> Value:
    """Calls the shared actor from a task. The task is not retried, because its retry would be a new call."""
    return caller(name, action, arguments)


def call_through_relay(caller: Caller, name: str, action: str, arguments: tuple[Any, ...]) -> Value:
    """Raises UnknownOutcomeError if the relay dies."""
    try:
        result: Value = ftray.get(relay.remote(caller, name, action, arguments))
    except (WorkerCrashedError, NodeDiedError, OutOfMemoryError) as error:
        raise UnknownOutcomeError from error
    return result


def draw(rng: Random, kind: str, who: str, sequence: int) -> tuple[Any, ...]:
    """An action and its arguments."""
    if kind == "queue":  # it stays short, because each order of its items is a state that the checker tries
        return ("put", f"{who}-{sequence}") if sequence % 2 else ("get",)
    if rng.random() < 0.3:
        return ("read",)
    if kind == "counter":
        return "increment", who, sequence, 1
    return rng.choice((("write", rng.randrange(VALUES)), ("cas", rng.randrange(VALUES), rng.randrange(VALUES))))


class Durable:
    """Checks the history of a new actor in each round. Every second one has `checkpoint_every`."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context
        self._faults = FaultLog(context.folder)

    def round(self, number: int) -> None:
        kind = ("counter", "register", "queue")[number % 3]
        name = f"durable/{self._context.driver}/{number}"
        caller = self._start(kind, logged=number % 2 == 1)
        clients = Clients(self._context, name)
        answered_ms = clock_ms()

        def call(who: str, label: str, action: str, *arguments: Value) -> Value:
            nonlocal answered_ms
            if who != RELAYED:
                result: Value = caller(label, action, arguments)
                answered_ms = clock_ms()
                return result
            return call_through_relay(caller, label, action, arguments)

        def client(who: str, rng: Random) -> None:
            for sequence in range(1, CALLS + 1):
                clients.do(who, partial(call, who, f"{name}/{who}/{sequence}"), *draw(rng, kind, who, sequence))

        try:
            clients.run(CLIENTS, client)
            if kind == "counter":
                clients.check_counted_once(int(str(caller(f"{name}/total", "read", ()))))
        except ActorDiedError:
            if not self._faults.may_have_hit_all_copies(answered_ms):
                raise
        clients.check_linearizable({"counter": ExactlyOnceCounter, "register": CasRegister, "queue": FifoQueue}[kind]())

    def _start(self, kind: str, logged: bool) -> Caller:
        here = ftray.get_runtime_context().get_node_id()
        nodes = sorted(x["NodeID"] for x in ftray.nodes() if x["Alive"] and x["Resources"].get("CPU"))
        node = self._context.rng.choice([each for each in nodes if each != here] or [here])
        options: dict[str, Any] = {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}
        if logged:
            options["checkpoint_every"] = CHECKPOINT_EVERY
        if kind == "queue":
            return partial(call_queue, Queue(actor_options=options, durable=True), self._context.trace)
        cell = Cell.options(**options).remote(0 if kind == "counter" else None)  # type: ignore[attr-defined]
        return partial(call_cell, cell, self._context.trace)


def make(context: WorkloadContext) -> Workload:
    return Durable(context)
