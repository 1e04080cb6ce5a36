"""What programs written for Ray do with handles, classes and functions, beside calling them."""

from __future__ import annotations

import atexit
import copy
from pathlib import Path
from typing import Any

import pytest
from support.processes import wait_for_file

import ftray
from ftray import exceptions
from ftray.actor import ActorHandle, ActorProxy

pytestmark = pytest.mark.usefixtures("session")


@ftray.remote
class Counter:
    def __init__(self, start: int = 0) -> None:
        self.value = start

    @ftray.method
    def add(self, n: int = 1) -> int:
        self.value += n
        return self.value

    @ftray.method(num_returns=2)
    @staticmethod
    def two() -> Any:
        return 1, 2

    @property
    def doubled(self) -> int:
        return 2 * self.value

    def __call__(self, n: int) -> int:
        return self.value + n


@ftray.remote
def same(value: Any) -> Any:
    return value


def value(ref: Any) -> Any:
    return ftray.get(ref, timeout=20)


def test_every_actor_can_be_asked_whether_it_is_ready() -> None:
    counter = Counter.remote()
    assert value([counter.__ray_ready__.remote(), counter.__ftray_ready__.remote(), counter.__ftray_ready__()]) == [
        None, None, None,
    ]  # fmt: skip
    assert [name for name in dir(counter) if not name.startswith("_")] == ["add", "two"]
    with pytest.raises(TypeError, match="missing a required argument: 'function'"):
        counter.__ray_call__.remote()
    with pytest.raises(TypeError, match=r"__ftray_terminate__\(\): too many"):
        counter.__ray_terminate__.remote(1)


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 2}, "asyncio", "trio"], ids=str)
def test_every_actor_runs_functions_and_terminates(options: Any, tmp_path: Path) -> None:
    class Plain:
        def __init__(self) -> None:
            self.value = 3
            atexit.register((tmp_path / "left").touch)

        def get(self) -> int:
            return self.value

    class Async(Plain):
        async def later(self) -> int:
            return self.value

    if isinstance(options, str):
        actor = ftray.remote(event_loop=options, max_restarts=3, max_task_retries=3)(Async).remote()

        async def times(self: Any, n: int) -> int:
            return int(self.value * n)

        assert value(actor.__ray_call__.remote(times, n=2)) == 6
    else:
        actor = ftray.remote(max_restarts=3, max_task_retries=3, **options)(Plain).remote()
    assert value(actor.__ray_call__.remote(lambda self, n: self.value + n, 1)) == 4
    before = [actor.get.remote() for _ in range(20)]
    after = [actor.__ray_terminate__.remote(), *(actor.get.remote() for _ in range(20))]
    assert value(before) == [3] * 20
    for ref in after:
        with pytest.raises(exceptions.ActorDiedError):
            value(ref)
    wait_for_file(tmp_path / "left")


def test_calls_with_options_in_the_older_way() -> None:
    assert value(same._remote(args=[1], num_returns=1)) == 1
    counter = Counter._remote(kwargs={"start": 5}, num_cpus=0)
    assert value([counter.add._remote(), counter.add._remote([2], {})]) == [6, 8]


def test_methods_of_all_kinds() -> None:
    counter = Counter.remote(3)
    assert value(counter.two.remote()) == [1, 2]
    assert value(counter.__call__.remote(4)) == 7
    with pytest.raises(AttributeError, match="no method 'doubled'.*let a method return them"):
        _ = counter.doubled
    with pytest.raises(TypeError, match="options are keywords"):
        ftray.method(2)


def test_methods_go_to_tasks_with_their_options() -> None:
    @ftray.remote
    def call(method: Any, *args: Any) -> Any:
        return value(method.remote(*args))

    counter = Counter.remote(3)
    assert value(call.remote(counter.add, 4)) == 7
    assert value(call.remote(copy.copy(counter.two).options(num_returns=1))) == (1, 2)
    with pytest.raises(TypeError, match=r"Counter\.add\(n=\.\.\.\): too many"):
        value(call.remote(counter.add, 4, 5))


def test_ids_and_annotations() -> None:
    counter = Counter.remote()
    assert counter._actor_id.hex() == counter._actor_id == counter._actor_id.binary().hex()
    for annotation in (ActorProxy[Counter], ActorHandle[Counter], ActorHandle | None):
        assert "ActorHandle" in str(annotation)
    assert isinstance(same, ftray.remote_function.RemoteFunction)


def test_a_name_that_is_taken() -> None:
    keeper = Counter.options(name="taken").remote()
    with pytest.raises(exceptions.ActorAlreadyExistsError, match="'taken' cannot be created"):
        Counter.options(name="taken").remote()
    assert value(keeper.add.remote()) == 1


def test_the_decorator_in_its_forms() -> None:
    assert value(ftray.remote()(len).remote([1])) == 1
    assert value(ftray.remote(num_cpus=1)(str.upper).remote("a")) == "A"
    with pytest.raises(TypeError, match="options are keywords"):
        ftray.remote(len, num_cpus=1)  # type: ignore[call-overload]
