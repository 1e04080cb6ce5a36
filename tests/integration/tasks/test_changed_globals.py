"""A call sees what its function reads as it is at that call."""

from __future__ import annotations

import gc
import os
import threading
import weakref
from typing import Any

import numpy as np
import pytest
from support.processes import check_drained

import ftray
from ftray.api.calls import versions
from ftray.exceptions import SerializationError
from ftray.features.current_core import get_core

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


def test_calls_see_changes_inside_a_frame_a_large_array_and_a_list_of_references() -> None:
    scope = script("""
import numpy, pandas
frame, table, blocks = pandas.DataFrame({"a": [0]}), numpy.zeros(100_000), [ftray.put(0)] * 1000
def read(): return frame.a[0], table[1], ftray.get(blocks[1])
task = ftray.remote(read)
@ftray.remote(num_cpus=0)
class Actor:
    def get(self): return read()
refs = []
for number in range(3):
    frame.loc[0, "a"] = table[1] = number
    blocks[1] = ftray.put(number)
    refs.append([task.remote(), Actor.remote().get.remote()])
""")
    assert [ftray.get(each) for each in scope.pop("refs")] == [[(number,) * 3] * 2 for number in range(3)]
    scope.clear()


def test_a_task_sees_a_replaced_handler_of_a_generic_function() -> None:
    scope = script("""
import functools
@functools.singledispatch
def price(item): pass
task = ftray.remote(lambda item: price(item))
found = []
for number in range(3):
    price.register(float, lambda item, number=number: number)
    found.append(ftray.get(task.remote(1.0)))
""")
    assert scope["found"] == [0, 1, 2]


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
    assert len(exports) == len(scope["infos"]) == 1


def test_a_large_global_beside_a_changing_one_is_stored_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    monkeypatch.setattr(versions, "put", lambda data: sizes.append(len(data)) or ftray.put(data))
    scope = script("task = ftray.remote(lambda: (large[number], large.flags.writeable))", large=np.arange(100_000))
    for scope["number"] in range(5):
        assert ftray.get(scope["task"].remote()) == (scope["number"], True)
    assert not sizes
    scope["large"] *= 2
    assert ftray.get(scope["task"].remote()) == (8, True)
    scope["number"] = 3
    assert ftray.get(scope["task"].remote()) == (6, True)
    assert len(sizes) == 1
    scope.clear()


PROGRAMS = {
    "lazy cache": """
model, loads = None, []
def f():
    global model
    if model is None:
        model = threading.Lock()
        loads.append(1)
    return len(loads), rate, next(counter)
counter = iter(range(99))
for rate in (1, 2, 1): call()
""",
    "cache of a changed path": """
def load(): return "model of " + config["path"]
def f():
    global model, is_loaded
    if not is_loaded:
        model, is_loaded = load(), True
        loads.append(1)
    return model, config["rate"], len(loads)
config, loads = {"path": "", "rate": 0}, []
for config["path"] in "aba":
    model, is_loaded = None, False
    loads.clear()
    for config["rate"] in (1, 2): call()
""",
    "cache that is filled in steps": """
def f():
    global model
    scaled = 2 * rate
    path = (folder +
            "/model")
    if model is None:
        model = []
        model.append((path, version))
        loads.append(1)
    return model[0], scaled, len(loads)
loads = []
for folder, version in ("a1", "b1", "b2"):
    model = None
    loads.clear()
    for rate in (1, 2): call()
""",
    "caches without a block": """
def early():
    global first
    if first is not None: return first
    first = one
    return first
def either():
    global second
    second = second or two
    return second
def f(): return early(), either()
for one, two in ("ax", "bx", "by"): first = second = None; call()
""",
    "dict that is no cache": """
rng, latest = np.random.default_rng(0), {}
def f():
    latest[os.getpid()] = epoch
    return rng.random()
for epoch in range(3): latest.clear(); call()
""",
    "cached function": """
@functools.cache
def load(): return path
def f(): return load()
for path in "aba": load.cache_clear(); call()
""",
    "cache in a dict": """
cache = {}
def f(): return cache.setdefault("model", [each + suffix for each in "ab"])
for suffix in "xyx": cache.clear(); call()
""",
    "cache that is filled by an argument": """
class Store:
    def __init__(self): self.memo = {}
    def get(self, key, make):
        if key not in self.memo: self.memo[key] = make()
        return self.memo[key]
store = Store()
def f(): return store.get("sum", lambda: sum(data))
for data in ([1, 2], [10, 20]): store.memo.clear(); call()
""",
    "cache in a class": """
class Job:
    model = None
    @classmethod
    def load(cls):
        if cls.model is None: cls.model = cls.path
        return cls.model
def f(): return Job.load()
for Job.path in "aba": Job.model = None; call()
""",
    "generator": """
rng = np.random.default_rng(0)
def f(): return rng.random(), epoch
for epoch in range(3): call()
for _ in range(2):
    rng = np.random.default_rng(0)
    for epoch in range(2): call()
""",
    "other items": """
state = {"done": 0, "calls": []}
def f(): return [each.append(1) or len(each) if type(each) is list else each for each in state.values()]
for state["done"] in range(3): call()
state = {"done": 0, "calls": []}
for state["done"] in range(3): call()
""",
    "closure and class": """
class Job: count, calls = 0, 0
def make():
    calls = rate = 0
    def f():
        nonlocal calls
        calls += 1
        Job.calls += 1
        return calls, rate, Job.count, Job.calls, hasattr(Job, "extra")
    def advance():
        nonlocal rate
        rate += 1
    return f, advance
f, advance = make()
for Job.count in range(3): call(); advance()
Job.extra = 1; call()
del Job.extra; call()
""",
    "redefined helper": """
calls, a, b = [], 1, 2
def helper(): return a
def f(): return calls.append(1), helper()
call()
def helper(): return b, len(calls)
call()
b = 3; call()
def helper(): return a, len(calls)
a = 4; call()
""",
    "cache of both processes": """
locks, limits = {}, {"a": 1, "b": 2}
def lock(name):
    if name not in locks: locks[name] = threading.Lock()
    return locks[name]
def f(): return lock("a").locked(), rate, list(limits)
rate = 1; call()
lock("b"); call()
lock("c"); rate = 2; del limits["a"]; call()
""",
    "helper in an object of a library": """
scale = np.vectorize(lambda x: x * rate)
def f(): return scale([100]).tolist()
for rate in (1, 2, 3): call()
scale = np.vectorize(lambda x: x + other)
for other in (1, 2): call()
""",
    "order": """
table = collections.OrderedDict(a=1, b=2)
plain = dict(table)
def f(): return list(table), list(plain)
call()
table.move_to_end("a"); plain["a"] = plain.pop("a"); call()
plain["b"] = plain.pop("b"); call()
""",
    "identity": """
class Node: mark = 0
nodes = [Node() for _ in range(1000)]
index = {node: number for number, node in enumerate(nodes)}
MISSING = object()
def f(): return node is MISSING or (index[node], node.mark)
for node in nodes[500:503]: node.mark = 1; call()
node = MISSING; call()
""",
    "member of a set": """
import dataclasses
@dataclasses.dataclass(unsafe_hash=True)
class Point: x: int
point = Point(0)
active = {point}
def f(): return point.x, point in active
for x in (1, 2): active.remove(point); point.x = x; active.add(point); call()
""",
    "stored instance": """
class Model:
    rate = 0
    def scaled(self): return scale
scale = 0
stored = ftray.put(Model())
def f(): return ftray.get(stored).scaled(), Model.rate
for scale in (1, 2): Model.rate = scale; call()
""",
    "long chain": """
class Link:
    def __init__(self, earlier): self.earlier, self.size = earlier, 0
def f(sizes=[]):
    link, total = last, 0
    while link: link, total = link.earlier, total + link.size
    return total, len(sizes)
last = None
for number in range(80):
    last = Link(last); call()
    last.size = number; f.__defaults__[0].append(1); call()
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_has_the_results_that_it_has_in_one_process(name: str) -> None:
    def results(call: str) -> list[Any]:
        start = f"import collections, functools, threading\nseen = []\ntask = functools.cache(ftray.remote)\n{call}\n"
        seen: list[Any] = script(start + PROGRAMS[name], np=np)["seen"]
        return seen

    assert results("def call(): seen.append(ftray.get(task(f).remote()))") == results("def call(): seen.append(f())")


def test_an_instance_among_the_arguments_leaves_the_cache_in_its_class() -> None:
    scope = script("""
class Job: loads = 0
@ftray.remote
def run(job):
    Job.loads += 1
    return Job.loads
""")
    assert [ftray.get(scope["run"].remote(scope["Job"]())) for _ in range(3)] == [1, 2, 3]


def test_a_former_value_is_freed_without_a_garbage_collection() -> None:
    scope = script("task = ftray.remote(lambda: weights.sum())")
    former = []
    gc.disable()
    try:
        for _ in range(4):
            scope["weights"] = np.ones(3)
            former.append(weakref.ref(scope["weights"]))
            assert ftray.get(scope["task"].remote()) == 3
        assert [each() is None for each in former] == [True, True, True, False]
    finally:
        gc.enable()


def test_calls_that_run_out_of_order_have_their_own_values() -> None:
    scope = script("""
class Config: rate = 0
task = ftray.remote(lambda *_: (rate, Config.rate, dict(table)))
@ftray.remote(num_cpus=0)
class Gate:
    def __init__(self): self.opened = __import__("asyncio").Event()
    async def wait(self): await self.opened.wait()
    async def open(self): self.opened.set()
table, refs, gates = {}, [], [Gate.remote() for _ in range(3)]
for rate, gate in enumerate(gates):
    Config.rate = table[rate] = rate
    refs.append(task.remote(gate.wait.remote()))
seen = [(gates[each].open.remote(), ftray.get(refs[each]))[1] for each in (2, 0, 1)]
""")
    assert scope["seen"] == [(2, 2, {0: 0, 1: 1, 2: 2}), (0, 0, {0: 0}), (1, 1, {0: 0, 1: 1})]
    scope.clear()


def test_unchanged_instances_of_the_script_are_pickled_once() -> None:
    scope = script("""
class Record:
    def __getstate__(self): os.environ["PICKLES"] += "."
records = [Record() for _ in range(3)]
task = ftray.remote(lambda: (len(records), rate))
os.environ["PICKLES"] = ""
seen = []
for rate in range(5): seen.append(ftray.get(task.remote()))
""")
    assert (os.environ.pop("PICKLES"), scope["seen"]) == ("...", [(3, rate) for rate in range(5)])


def test_an_actor_class_follows_hidden_helpers_and_leaves_out_caches() -> None:
    scope = script(
        """
locks, scale = {}, np.vectorize(lambda x: x * rate)
@ftray.remote(num_cpus=0)
class Actor:
    def get(self): return locks.setdefault("a", 1) * int(scale(1))
seen = []
for rate in (1, 2): seen.append(ftray.get(Actor.remote().get.remote()))
""",
        np=np,
    )
    scope["locks"]["b"] = threading.Lock()
    assert [*scope["seen"], ftray.get(scope["Actor"].remote().get.remote())] == [1, 2, 2]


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
