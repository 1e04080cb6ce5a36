"""A call sees what its function reads as it is at that call."""

from __future__ import annotations

import os
import threading
from typing import Any

import numpy as np
import pytest
from support.processes import check_drained

import ftray
from ftray.api.calls import versions
from ftray.exceptions import SerializationError
from ftray.worker.core import get_core

SESSION = {"num_cpus": 1}
pytestmark = pytest.mark.usefixtures("session")


def script(source: str, **variables: Any) -> dict[str, Any]:
    """The globals of a script that has run. Its functions and classes are sent by value."""
    scope = {"__name__": "__main__", "ftray": ftray, "os": os, **variables}
    exec(source, scope)
    return scope


@pytest.fixture
def exports(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of what is exported from now on."""
    names = []
    table = get_core().functions
    export = table.export

    def noting(info: Any, *arguments: Any, **options: Any) -> None:
        names.append(info.name)
        export(info, *arguments, **options)

    monkeypatch.setattr(table, "export", noting)
    return names


def test_every_kind_of_call_sees_a_rebound_global() -> None:
    scope = script("""
def helper(): return rate
task = ftray.remote(lambda: helper())
named = task.options(name="named")
parent = ftray.remote(lambda: ftray.get(task.remote()))
graph = task.bind()
@ftray.remote
def items(): yield rate
@ftray.remote(num_cpus=0)
class Actor:
    def get(self): return helper()
refs = []
for rate in (1, 2, 3, 1):
    calls = task.remote(), named.remote(), task.options(priority=1).remote(), parent.remote(), graph.execute()
    refs.append([*calls, next(items.remote()), Actor.remote().get.remote()])
""")
    assert [ftray.get(each) for each in scope.pop("refs")] == [[rate] * 7 for rate in (1, 2, 3, 1)]
    scope.clear()


def test_a_task_that_submits_tasks_sees_its_own_changes() -> None:
    @ftray.remote
    def sweep() -> list[int]:
        child = ftray.remote(lambda: rate)
        refs = []
        for rate in (1, 2, 3):  # noqa: B007
            refs.append(child.remote())
        return ftray.get(refs)

    assert ftray.get(sweep.remote()) == [1, 2, 3]


def test_functions_that_share_a_class_each_see_its_attributes_of_their_call() -> None:
    scope = script("""
class Config: rate = 1
first = ftray.remote(lambda *_: Config.rate)
second = ftray.remote(lambda *_: -Config.rate)
old_instance = ftray.put(Config())
seen = [ftray.get(first.remote())]
for Config.rate in (2, 1, 3):
    seen += ftray.get([first.remote(), second.remote(), first.remote(old_instance)])
del old_instance
""")
    assert scope["seen"] == [1, 2, -2, 2, 1, -1, 1, 3, -3, 3]


def test_a_retry_has_the_values_of_its_call(tmp_path: Any) -> None:
    scope = script(
        """
@ftray.remote
def crash_once(name):
    if not (folder / name).exists():
        (folder / name).touch()
        os._exit(1)
    return rate
refs = []
for rate in (1, 2, 3):
    refs.append(crash_once.remote(str(rate)))
""",
        folder=tmp_path,
    )
    assert ftray.get(scope.pop("refs")) == [1, 2, 3]


def test_a_global_that_changes_before_each_call_is_not_exported(exports: list[str]) -> None:
    scope = script("""
task = ftray.remote(lambda: number)
refs, infos = [], set()
for number in range(300):
    refs.append(task.remote())
    infos.add(task._ftray_info)
""")
    assert ftray.get(scope.pop("refs")) == list(range(300))
    assert len(exports) == len(scope["infos"]) == 2


def test_a_large_global_beside_a_changing_one_is_stored_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    monkeypatch.setattr(versions, "put", lambda data: sizes.append(len(data)) or ftray.put(data))
    scope = script("task = ftray.remote(lambda: (large[number], large.flags.writeable))", large=np.arange(100_000))
    for scope["number"] in range(5):
        assert ftray.get(scope["task"].remote()) == (scope["number"], True)
    assert len(sizes) == 1
    scope["large"] *= 2
    assert ftray.get(scope["task"].remote()) == (8, True)
    scope.clear()


CACHING = """
model = None
@ftray.remote
def predict():
    global model
    if model is None:
        model = os.urandom(8)
    return model, rate, len(large)
"""


@pytest.mark.parametrize("size", [1, 200_000])
def test_a_lazy_cache_lasts_while_nothing_changes(size: int, monkeypatch: pytest.MonkeyPatch, exports: Any) -> None:
    monkeypatch.setattr(versions, "ATTACHED_BYTES_MAX", 3_000)
    scope = script(CACHING, rate=float("1.5"), large=bytes(size))
    call = scope["predict"].remote
    first = ftray.get(call())
    scope["rate"] = float("1.5")
    assert ftray.get(call()) == first
    scope["rate"] = 2.5
    second = ftray.get(call())
    assert second[0] != first[0]
    assert [ftray.get(call()) for _ in range(20)] == [second] * 20
    assert len(exports) == (3 if size == 1 else 2)  # Only a small version is exported in the end.
    scope["model"] = threading.Lock()  # as if the program had filled its own cache
    assert ftray.get(call()) == second
    scope.clear()


def test_a_global_that_is_deleted_or_cannot_be_pickled_fails_only_its_calls() -> None:
    scope = script("task = ftray.remote(lambda: rate)", rate=1)
    call = scope["task"].remote
    assert ftray.get(call()) == 1
    scope["rate"] = threading.Lock()
    for _ in range(2):
        with pytest.raises(SerializationError, match="rate"):
            call()
    del scope["rate"]
    with pytest.raises(NameError, match="rate"):
        ftray.get(call())
    scope["rate"] = 2
    assert ftray.get(call()) == 2


def test_references_in_a_rebound_global_are_freed() -> None:
    scope = script("task = ftray.remote(lambda: ref and ftray.get(ref))", ref=None)
    call = scope["task"].remote
    assert ftray.get(call()) is None
    for number in range(3):
        scope["ref"] = ftray.put(number)
        assert ftray.get(call()) == number
    scope["ref"] = 0
    assert ftray.get(call()) == 0
    check_drained()
