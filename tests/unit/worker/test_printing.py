"""Attribution of a worker's output to tasks and actors."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.worker.execution.printing import (
    MARK_EVERY_S,
    MARKER,
    MARKS_MAX,
    OutputCapture,
    TaskStream,
    actor_display_name,
)


class Written:
    """What has been written to a worker's stdout."""

    def __init__(self) -> None:
        self.capture = OutputCapture()
        self._bytes = io.BytesIO()
        self.stream = TaskStream(self._bytes, encoding="utf-8", line_buffering=True)
        self.stream.capture = self.capture
        self.capture.streams.append(self.stream)

    def take(self) -> str:
        text = self._bytes.getvalue().decode()
        self._bytes.seek(0)
        self._bytes.truncate()
        return text.replace(MARKER, "@")


@contextmanager
def running(name: str) -> Iterator[None]:
    variable = current_task.set(TaskContext(b"", b"", name=name))
    try:
        yield
    finally:
        current_task.reset(variable)


def test_output_of_any_thread_is_attributed_to_the_task() -> None:
    out = Written()
    out.capture.on_task_started("f", 1.0)
    assert out.take() == "@f\n", "what a subprocess or native code prints comes after it"
    print("from a thread of it", file=out.stream)
    with running("its calls are named after their functions"):
        print("from an executor", file=out.stream)
    assert out.take() == "from a thread of it\n@its calls are named after their functions\nfrom an executor\n"
    out.capture.on_task_started("a\nb\x1b[31m", 1.0)
    assert out.take() == "@a\\nb\\x1b[31m\n"


def test_all_output_of_an_actor_is_attributed_to_it() -> None:
    out = Written()
    out.capture.set_actor("Counter")
    with running("Counter.add"):
        print("one", file=out.stream)
    assert out.take() == "@Counter\none\n"


def test_a_detached_actors_output_names_the_job_of_its_call() -> None:
    out = Written()
    first = TaskContext(b"", b"")
    second = TaskContext(b"", b"")
    out.capture.set_actor("Counter")
    out.capture.on_detached_call(first, b"", 1.0)
    out.capture.on_detached_call(second, b"\0\0\0\2", 1.0)
    assert out.take() == "@Counter\n@Counter\t00000002\n", "for subprocesses and native code"
    variable = current_task.set(first)
    print("in the earlier call", file=out.stream)
    current_task.reset(variable)
    print("outside calls", file=out.stream)
    assert out.take() == "@Counter\nin the earlier call\n@Counter\t00000002\noutside calls\n"


def test_markers_of_alternating_tasks_are_rate_limited() -> None:
    out = Written()
    for number in range(999):
        out.capture.on_task_started("fg"[number % 2], 1.0)
    assert out.take().count("@") == MARKS_MAX
    print("said", file=out.stream)
    assert out.take() == "@f\nsaid\n"
    out.capture.on_task_started("g", 1.0 + 1.5 * MARK_EVERY_S)
    out.capture.on_task_started("f", 1.0 + 1.5 * MARK_EVERY_S)
    assert out.take() == "@g\n"


def test_closed_streams_are_ignored() -> None:
    out = Written()
    out.stream.close()
    out.capture.on_task_started("f", 1.0)
    out.capture.flush()


def test_the_name_of_an_actor() -> None:
    @dataclass
    class Shard:
        number: int

    class Plain:
        pass

    class Table(dict[str, int]):
        pass

    class Broken:
        def __repr__(self) -> str:
            raise RuntimeError("not yet")

    class Silent:
        def __repr__(self) -> str:
            return ""

    assert actor_display_name(Shard(3), "Shard").endswith("Shard(number=3)")
    for made in (Plain(), Table(), Broken(), Silent()):
        assert actor_display_name(made, "Class") == "Class"
