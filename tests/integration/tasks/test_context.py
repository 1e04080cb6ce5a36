"""What the runtime context says in a program, in tasks and in the methods of each kind of actor."""

from __future__ import annotations

from typing import Any

import pytest

import ftray

SESSION = {"num_cpus": 2, "namespace": "team"}
pytestmark = pytest.mark.usefixtures("session")

Names = tuple[str | None, str | None]


def names() -> Names:
    context = ftray.get_runtime_context()
    return context.get_task_name(), context.get_task_function_name()


@ftray.remote
def step(*waits_for: Any) -> Names:
    return names()


@ftray.remote(max_retries=2, retry_exceptions=True)
def second_time() -> Names:
    if not ftray.get_runtime_context().get_attempt_number():
        raise ValueError
    return names()


class Plain:
    def step(self, *waits_for: Any) -> Names:
        return names()

    @ftray.method(name="always")
    def marked(self) -> Names:
        return names()


class Coroutines(Plain):
    async def wait(self) -> Names:
        return names()


def test_a_call_has_the_name_that_its_options_give_it() -> None:
    assert names() == (None, None)
    named = step.options(name="load")
    assert ftray.get([step.remote(), named.remote()]) == [("step", "step"), ("load", "step")]
    assert ftray.get(named.remote(step.remote())) == ("load", "step"), "sent when its argument was there"
    assert ftray.get(second_time.options(name="again").remote()) == ("again", "second_time")
    for cls, options in ((Plain, {}), (Plain, {"max_concurrency": 2}), (Coroutines, {})):
        actor = ftray.remote(cls).options(**options).remote()
        own = f"{cls.__name__}.step"
        assert ftray.get(actor.step.remote()) == (own, own)
        assert ftray.get(actor.step.options(name="load").remote(step.remote())) == ("load", own)
        assert ftray.get(actor.marked.remote()) == ("always", f"{cls.__name__}.marked")


@ftray.remote
class Looks:
    def look(self) -> dict[str, Any]:
        context = ftray.get_runtime_context()
        assert context.actor_id is not None and context.actor_id.hex() == context.get_actor_id()
        assert context.task_id is not None and context.task_id.binary().hex() == context.get_task_id()
        return context.get()


def test_attributes_beside_the_methods() -> None:
    context = ftray.get_runtime_context()
    assert context.get() == {"job_id": context.get_job_id(), "node_id": context.get_node_id(), "namespace": "team"}
    assert context.worker_id == context.get_worker_id() and not context.worker_id.is_nil()
    assert context.task_id is context.actor_id is None
    assert context.get_session_name().startswith("session_")
    there = ftray.get(Looks.remote().look.remote())
    assert there.keys() == {"job_id", "node_id", "namespace", "task_id", "actor_id"}
    assert there.items() >= context.get().items()
