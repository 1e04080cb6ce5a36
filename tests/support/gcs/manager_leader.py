"""A GCS state with its managers of actors and jobs, and the IDs that tests of them use."""

from __future__ import annotations

from typing import Any

from support.gcs.group_checks import actor_manager

from ftray.gcs.state import commands as c
from ftray.gcs.state.effects import Effect, Submit
from ftray.gcs.state.managers import JobManager
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Result
from property_tests.validators.gcs_state import violations

JOB = b"job1"
DRIVER = b"D" * 16


def ident(name: str) -> bytes:
    return name.encode().ljust(16, b".")


N1 = ident("n1")
N2 = ident("n2")
N3 = ident("n3")
A = ident("a")
B = ident("b")


class Leader:
    """A state with an actor manager, and raylets that carry out its requests on demand."""

    def __init__(self, *cpus: float) -> None:
        self.state = GcsState(b"C" * 16)
        self.now_ms = 1_000.0
        self.actors = actor_manager(self.state)
        self.jobs = JobManager(self.state)
        for node_id, cpu in zip((N1, N2, N3), cpus):
            self.do(c.RegisterNode(node_id, "unix:/" + node_id.decode(), {"CPU": cpu}, {}, 1, "host", 1))
        self.do(c.AddJob(JOB, DRIVER, 7, N1, "main.py", "ns"))

    def do(self, command: Any) -> Result:
        result = self.state.apply(b"", 0, command)
        assert violations(self.state) == []
        changes = self.state.take_changes()
        self.actors.on_changes(changes)
        self.jobs.on_changes(changes)
        return result

    def register(self, actor_id: bytes = A, cpu: float = 1.0, restarts: int = 0, **more: Any) -> None:
        self.do(
            c.RegisterActor(
                actor_id,
                JOB,
                DRIVER,
                N1,
                "Counter",
                max_restarts=restarts,
                resources={"CPU": cpu},
                creation=b"x",
                **more,
            )
        )

    def plan(self) -> list[Effect]:
        """Effects, with what is submitted carried out, until nothing is left to do."""
        all_effects: list[Effect] = []
        while effects := self.actors.plan(self.state, self.now_ms):
            for effect in effects:
                if isinstance(effect, Submit):
                    self.actors.on_result(effect.command, self.do(effect.command))
                else:
                    all_effects.append(effect)
        return all_effects

    def node_of(self, actor_id: bytes = A) -> bytes:
        actor = self.state.actor(actor_id)
        assert actor is not None
        return actor.node_id

    def start(self, actor_id: bytes = A) -> bytes:
        """Reports a placed actor alive."""
        actor = self.state.actor(actor_id)
        assert actor is not None
        worker = ident(f"w{actor_id[:3].decode()}{actor.incarnation}")
        assert self.do(c.ActorAlive(actor_id, actor.incarnation, worker, "unix:/w", actor.node_id, 9)).ok
        return worker

    def new_leader(self) -> None:
        self.state = GcsState.restore(self.state.snapshot(), b"C" * 16)
        self.actors = actor_manager(self.state)
        self.jobs = JobManager(self.state)
