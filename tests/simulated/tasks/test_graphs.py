"""Graphs of calls (`ftray.dag`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from support.simulation import simulated

import ftray
from ftray.dag import InputNode, MultiOutputNode
from ftray.exceptions import ActorDiedError


@ftray.remote
def add(*numbers: int, more: int = 0) -> int:
    return sum(numbers) + more


@ftray.remote
class Log:
    def __init__(self, *first: Any) -> None:
        self.items = list(first)

    def append(self, item: Any) -> list[Any]:
        self.items.append(item)
        return list(self.items)

    @ftray.method(num_returns=2)
    def ends(self) -> tuple[Any, Any]:
        return self.items[0], self.items[-1]


@dataclass
class Box:
    content: Any


@pytest.fixture
def local() -> Iterator[None]:
    with ftray.init(local_mode=True):
        yield


@simulated()
def test_each_execution_runs_each_node_once(cluster):
    log = Log.remote()
    with InputNode() as given:
        shared = log.append.bind(add.bind(given, 1))
        size = ftray.remote(lambda *lists: sum(map(len, lists))).bind(shared, shared)
        graph = MultiOutputNode([size, shared])
    assert ftray.get(graph.execute(1)) == [2, [2]]
    assert ftray.get(graph.execute(ftray.put(5))) == [4, [2, 6]]


@simulated()
def test_class_nodes_make_new_actors_and_keep_the_order_of_calls(cluster):
    log = Log.options(max_restarts=1).bind(add.bind(1, 2))
    log.append.bind("first")
    last = log.append.options(name="last").bind(InputNode())
    assert [ftray.get(last.execute(each)) for each in "ab"] == [[3, "first", "a"], [3, "first", "b"]]
    through_handle = ftray.remote(lambda handle: ftray.get(handle.append.remote(0))).bind(log)
    assert ftray.get(through_handle.execute()) == [3, 0]


def test_inputs_are_read_by_index_and_name(local: None) -> None:
    with InputNode() as given:
        by_index = add.bind(given[0], given[1])
        by_name = add.bind(given.a, more=given.b)
        nested = add.bind(given["rows"][0].size)
    assert ftray.get([by_index.execute(1, 2), by_index.execute([3, 4])]) == [3, 7]
    assert ftray.get([by_name.execute(a=1, b=2), by_name.execute(SimpleNamespace(a=3, b=4))]) == [3, 7]
    assert ftray.get(nested.execute({"rows": [SimpleNamespace(size=9)]})) == 9


def test_nothing_runs_if_an_input_is_missing(local: None) -> None:
    log = Log.remote()
    graph = MultiOutputNode([log.append.bind(1), add.bind(InputNode().absent)])
    with pytest.raises(KeyError) as error:
        graph.execute(present=1)
    assert "input.absent" in error.value.__notes__[0]
    assert ftray.get(log.append.remote(2)) == [2]


def test_nodes_inside_values_become_references(local: None) -> None:
    one = add.bind(1)
    two = ftray.put(2)
    read = ftray.remote(lambda box: ftray.get(box.content["refs"]))
    assert ftray.get(read.bind(Box({"refs": [one, two, one]})).execute()) == [1, 2, 1]


def test_depth_is_not_limited_by_recursion(local: None) -> None:
    node: Any = InputNode()
    for depth in range(2_000):
        node = add.bind(node, node) if depth < 50 else add.bind(node)
    assert ftray.get(node.execute(1)) == 2**50


def test_compiled_graphs_give_the_same_results(local: None) -> None:
    log = Log.remote("a", "z")
    first, last = log.ends.bind()
    compiled = MultiOutputNode([last, first]).with_tensor_transport().experimental_compile(enable_asyncio=True)
    assert ftray.get(compiled.execute()) == ftray.get(asyncio.run(compiled.execute_async())) == ["z", "a"]
    results = compiled.execute()
    assert [result.get(timeout=30) for result in results] == ["z", "a"]
    assert ftray.get(ftray.remote(lambda first, rest: first + ftray.get(rest[1])).remote(results[0], results)) == "za"
    compiled.teardown(kill_actors=True)
    with pytest.raises(ValueError, match="torn down"):
        compiled.execute()
    with pytest.raises(ActorDiedError):
        ftray.get(log.append.remote(1))


def test_mistakes_say_what_to_do() -> None:
    with pytest.raises(ValueError, match="one InputNode"):
        add.bind(InputNode(), InputNode()).execute(1)
    with pytest.raises(AttributeError, match="bound already"):
        add.bind().remote()
    with pytest.raises(AttributeError, match=r"use append\.bind"):
        Log.bind().append.remote()
    with pytest.raises(AttributeError, match="no method 'other'"):
        Log.bind().other.bind()
    with pytest.raises(TypeError, match="by index"):
        list(InputNode())
