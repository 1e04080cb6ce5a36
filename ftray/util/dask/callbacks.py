"""Callbacks that observe Dask tasks as they run on ftray: Dask's own, and further ones under Ray's names.

Role: shell between the user's `RayDaskCallback` and the scheduler, which calls a `Hooks` at each step. Dask passes a
scheduler only the callbacks that Dask defines, so the active ones are also tracked here.

Rule: as with Dask's callbacks, a nested scheduler sees none.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar, Self

from dask.callbacks import Callback, unpack_callbacks
from dask.diagnostics.progress import ProgressBar

from ftray.api.objects import put
from ftray.base.pickled_names import stable_name
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.graph import Key, Node

NAMES = ("ray_presubmit", "ray_postsubmit", "ray_pretask", "ray_posttask", "ray_postsubmit_all", "ray_finish")
WIDTH = 40
"""Of the progress bar, in characters."""
DRAW_AGAIN_S = 0.1


class RayDaskCallback(Callback):  # type: ignore[misc]
    """A Dask callback with extra hooks. Use `with RayDaskCallback(ray_finish=print): x.compute(...)`, or a subclass
    that defines `_ray_finish`. Dask's own hooks (`start`, `pretask`, `posttask`, ...) work too.

    | hook | runs in | is called with |
    | --- | --- | --- |
    | `ray_presubmit(task, key, deps)` | driver | a task before submission; a non-None return becomes its result |
    | `ray_postsubmit(task, key, deps, ref)` | driver | a submitted task and the reference to its result |
    | `ray_postsubmit_all(refs, dsk)` | driver | references to the requested results, and the graph |
    | `ray_pretask(key, refs)` | worker | a task before it runs, and references to its dependencies |
    | `ray_posttask(key, result, state)` | worker | its result, and the return value of `ray_pretask` |
    | `ray_finish(result)` | driver | the final results |
    """

    ray_active: ClassVar[list[RayDaskCallback]] = []

    def __init__(self, **steps: Any) -> None:
        for name in NAMES:
            step = steps.pop(name, None)
            if step is not None:
                setattr(self, f"_{name}", step)
        super().__init__(**steps)

    def __enter__(self) -> Self:
        super().__enter__()
        self.ray_active.append(self)
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self.ray_active.remove(self)
        super().__exit__(*exc_info)

    def register(self) -> None:
        """Activates the callback until `unregister`."""
        super().register()
        self.ray_active.append(self)

    def unregister(self) -> None:
        """Undoes `register`."""
        super().unregister()
        self.ray_active.remove(self)


@stable_name
class ProgressBarCallback(RayDaskCallback):
    """`with ProgressBarCallback(): x.compute()` shows the number of finished tasks on one updating line.

    `result()` returns the submitted and finished counts, and may be called from another thread.
    """

    def __init__(self) -> None:
        super().__init__()
        self._count = self._submitted = self._finished = 0
        self._began_s = self._drawn_s = 0.0

    def result(self) -> tuple[int, int]:
        """Returns the (submitted, finished) task counts of the current or last computation."""
        return self._submitted, self._finished

    def _start_state(self, dsk: Any, state: dict[str, Any]) -> None:
        self._count = len(state["waiting"])
        self._submitted = 0
        self._finished = 0
        self._began_s = self._drawn_s = time.monotonic()
        self._draw()

    def _pretask(self, key: Any, dsk: Any, state: Any) -> None:
        self._submitted += 1

    def _posttask(self, key: Any, result: Any, dsk: Any, state: Any, worker_id: Any) -> None:
        self._finished += 1
        if time.monotonic() - self._drawn_s >= DRAW_AGAIN_S:
            self._drawn_s = time.monotonic()
            self._draw()

    def _finish(self, dsk: Any, state: Any, errored: bool) -> None:
        self._draw()
        print(" (failed)" if errored else "", flush=True)

    def _draw(self) -> None:
        done = self._finished * WIDTH // self._count if self._count else WIDTH
        bar = "#" * done + " " * (WIDTH - done)
        took_s = time.monotonic() - self._began_s
        sys.stdout.write(f"\r[{bar}] {self._finished} of {self._count} tasks, {took_s:.1f} s")
        sys.stdout.flush()


@contextmanager
def local_hooks() -> Iterator[Hooks | None]:
    """Yields the active hooks for one scheduler run, or None if there are none."""
    active = RayDaskCallback.ray_active
    given = active[:]
    active[:] = []
    try:
        yield Hooks(given) if given else None
    finally:
        active[:] = given


class DaskCallbacks:
    """Dask's callbacks and the state that they read. No state is kept if there are none."""

    def __init__(self, callbacks: list[Any]) -> None:
        self.dsk: Any = None
        self.all = callbacks
        self.state: dict[str, Any] = {}
        self.started: list[Any] = []
        if callbacks:
            _, _, self.before, self.after, _ = unpack_callbacks(callbacks)

    @property
    def watch_tasks(self) -> bool:
        """Whether one of them may expect to see each task of the graph."""
        return not all(isinstance(getattr(each[0], "__self__", None), ProgressBar) for each in self.all)

    def start(self, dsk: Any, graph: Mapping[Key, Node]) -> None:
        self.dsk = dsk
        if not self.all:
            return
        for each in self.all:
            if each[0]:
                each[0](self.dsk)
            self.started.append(each)
        graph = {key: node for key, node in graph.items() if not node.internal}
        waiting = {key: set(node.needs) for key, node in graph.items() if node.run is not None}
        self.state = {
            "waiting": waiting,
            "ready": [],
            "running": set(),
            "finished": set(),
            "cache": {},
            "released": set(),
            "dependencies": {key: set(node.needs) for key, node in graph.items()},
        }
        for each in self.all:
            if each[1]:
                each[1](self.dsk, self.state)

    def submitted(self, key: Key) -> None:
        if self.all:
            self.state["waiting"].pop(key, None)
            self.state["running"].add(key)
            for each in self.before:
                each(key, self.dsk, self.state)

    def finished(self, key: Key, ref: Any) -> None:
        if self.all and key in self.state["running"]:
            self.state["running"].discard(key)
            self.state["finished"].add(key)
            for each in self.after:
                each(key, ref, self.dsk, self.state, None)

    def end(self, failed: bool) -> None:
        for each in self.started:
            if each[4]:
                each[4](self.dsk, self.state, failed)


class Hooks:
    """The hooks of all active callbacks."""

    def __init__(self, callbacks: list[RayDaskCallback]) -> None:
        def steps(name: str) -> list[Callable[..., Any]]:
            return [step for each in callbacks if (step := getattr(each, f"_{name}", None)) is not None]

        self.presubmit = steps("ray_presubmit")
        self.postsubmit = steps("ray_postsubmit")
        self.postsubmit_all = steps("ray_postsubmit_all")
        self.finish = steps("ray_finish")
        around = [
            pair
            for each in callbacks
            if any(pair := (getattr(each, "_ray_pretask", None), getattr(each, "_ray_posttask", None)))
        ]
        self.around: ObjectRef[Any] | None = put(around) if around else None
        """The (pretask, posttask) pairs that run in workers, stored once for all tasks."""

    def before(self, key: Key, node: Node, deps: Mapping[Key, Any]) -> Any:
        """Returns a result that replaces running the task, or None."""
        for step in self.presubmit:
            result = step(node.run, key, deps)
            if result is not None:
                return result
        return None

    def after(self, key: Key, node: Node, deps: Mapping[Key, Any], ref: ObjectRef[Any]) -> None:
        for step in self.postsubmit:
            step(node.run, key, deps, ref)


def run_around(around: list[Any], key: Key, refs: list[Any], run: Callable[[], Any]) -> Any:
    """Runs a task between its callbacks, in the worker."""
    states = [before(key, refs) if before is not None else None for before, _ in around]
    result = run()
    for (_, after), state in zip(around, states):
        if after is not None:
            after(key, result, state)
    return result
