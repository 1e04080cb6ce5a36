"""A repeated method's calls to a durable actor are recognised by the results that they carry."""

from __future__ import annotations

import dataclasses
import itertools
import time
from functools import partial

import pytest
from support.processes import wait_for_file
from support.simulated.durable_actors import LARGE, assert_logs_empty, die, get, warnings_in
from support.simulation import simulated

import ftray
from ftray.features.durable.log.outgoing_calls import CANDIDATES_MAX

pytestmark = pytest.mark.heavy

NAMES = ["a", "b", "c"]


def stamp():
    return ftray.get_runtime_context().get_worker_id(), time.time()


@ftray.remote(num_cpus=0)
def stamped(name, size=0):
    time.sleep(0.05)
    return name_in(name), stamp(), bytes(size)


@ftray.remote(num_cpus=0)
def steady(name, ignored, size=0):
    time.sleep(0.05)
    return name, bytes(size)


@ftray.remote(num_cpus=0)
def failing(name):
    raise KeyError(name)


@ftray.remote(num_cpus=0)
def items(names):
    yield from names


@ftray.remote(num_cpus=0)
def boxes(names):
    return [ftray.put(name) for name in names]


@ftray.remote(num_cpus=0)
class Source:
    def __init__(self, names):
        self.names = list(names)

    def pop(self):
        return self.names.pop(0), stamp()

    def echo(self, name):
        return name, stamp()


def name_in(value):
    while not isinstance(value, str):
        if isinstance(value, ftray.ObjectRef):
            try:
                value = get(value)
            except KeyError as error:
                value = error.cause.args
        else:
            value = value[0] if isinstance(value, list | tuple) else value.pop()
    return value


@ftray.remote(durable=True)
class Book:
    def __init__(self):
        self.names = []

    def post(self, value):
        is_handle = isinstance(value, ftray.ActorHandle)
        self.names.append(name_in(value.pop.remote() if is_handle else value))
        return self.names[-1]

    def take(self):
        names = sorted(self.names)
        self.names = []
        return names

    def run(self, method, book, path):
        """Runs a method, whose first run ends with a crash."""
        again = path.exists()
        result = method(book, again)
        if not again:
            path.touch()
            die()
        return result


def posted(tmp_path, methods):
    """What each of the methods has posted in its two runs."""
    book = Book.remote()
    payer = Book.remote()
    found = {}
    for name, method in methods.items():
        get(payer.run.remote(method, book, tmp_path / name))
        found[name] = get(book.take.remote())
    assert_logs_empty(payer, book)
    return found


def ready(ref):
    ftray.wait([ref], fetch_local=False)
    return ref


def one_by_one(make):
    """A method that makes and posts two results, and in its second run all three in reverse order."""

    def method(book, again):
        for name in NAMES[::-1] if again else NAMES[:2]:
            assert get(book.post.remote(make(name))) == name

    return method


def all_first(make):
    def method(book, again):
        one_by_one(dict(zip(NAMES, make())).get)(book, again)

    return method


@ftray.remote(num_cpus=0)
def applied(function):
    return function(), stamp()


LAMBDAS = {"a": lambda: "a", "b": lambda: "b", "c": lambda: "c"}


def closure(name):
    return ftray.remote(lambda: (name, stamp())).remote()


def pops():
    source = Source.remote(NAMES)
    return [source.pop.remote() for _ in NAMES]


@simulated()
def test_results_that_differ_in_each_run_are_told_apart_by_their_origins(cluster, tmp_path):
    source = Source.remote([])
    theirs = [stamped.remote(name) for name in NAMES]
    methods = {
        "pending": one_by_one(stamped.remote),
        "ready": one_by_one(lambda name: ready(stamped.remote(name))),
        "stored": one_by_one(lambda name: stamped.remote(name, LARGE)),
        "nested": one_by_one(lambda name: [stamped.remote(name)]),
        "in a put": one_by_one(lambda name: ftray.put([stamped.remote(name)])),
        "beside a reference": one_by_one(lambda name: ftray.put([name, stamped.remote("x")])),
        "in a large argument": one_by_one(lambda name: [stamped.remote(name), bytes(LARGE)]),
        "of a large argument": one_by_one(lambda name: stamped.remote((name, bytes(LARGE)))),
        "of a chain": one_by_one(lambda name: stamped.remote([stamped.remote((name, source, {"x", "y"}))])),
        "of an actor": one_by_one(lambda name: source.echo.remote(name)),
        "of a new closure": one_by_one(closure),
        "of a closure in the arguments": one_by_one(lambda name: applied.remote(lambda: name)),
        "of one of several lambdas": one_by_one(lambda name: applied.remote(LAMBDAS[name])),
        "failed": one_by_one(lambda name: [failing.remote(name)]),
        "handles": one_by_one(lambda name: Source.remote(name)),
        "of equal calls": all_first(pops),
        "of closures": all_first(lambda: map(closure, NAMES)),
        "items": all_first(lambda: items.remote(NAMES)),
        "several returns": all_first(lambda: items.options(num_returns=3).remote(NAMES)),
        "returned": all_first(lambda: get(boxes.remote(NAMES))),
        "of returned": all_first(lambda: map(stamped.remote, get(boxes.remote(NAMES)))),
        "borrowed": all_first(lambda: theirs),
        "of borrowed": all_first(lambda: map(stamped.remote, theirs)),
    }
    assert posted(tmp_path, methods) == dict.fromkeys(methods, NAMES)
    assert not warnings_in(cluster, "durable actor")


@simulated()
def test_results_whose_arguments_differ_in_each_run_are_told_apart_by_their_values(cluster, tmp_path):
    @dataclasses.dataclass
    class Slip:
        name: str

        def pop(self):
            return self.name

    methods = {
        "pending": one_by_one(lambda name: steady.remote(name, stamp())),
        "ready": one_by_one(lambda name: ready(steady.remote(name, stamp()))),
        "stored": one_by_one(lambda name: steady.remote(name, stamp(), LARGE)),
        "nested": one_by_one(lambda name: [steady.remote(name, stamp())]),
        "in a put": one_by_one(lambda name: ftray.put([steady.remote(name, stamp())])),
        "instances": one_by_one(lambda name: steady.remote(Slip(name), stamp())),
    }
    assert posted(tmp_path, methods) == dict.fromkeys(methods, NAMES)
    assert not warnings_in(cluster, "durable actor")


@simulated()
def test_a_single_call_is_repeated_although_timing_changes_what_it_carries(cluster, tmp_path):
    source = Source.remote([])

    def first_of_equal_tasks(book, again):
        refs = [stamped.remote("a") for _ in range(2)]
        get(book.post.remote(refs[again]))

    def last_poll(book, again):
        for _ in range(1 + again):
            ref = ready(source.echo.remote("a"))
        get(book.post.remote(ref))

    def in_order_of_completion(book, again):
        refs = [stamped.remote(name) for name in NAMES]
        get(book.post.remote(refs[::-1] if again else refs))

    def waits_only_once(book, again):
        ref = book.post.remote([stamped.remote(("a", again))])
        if not again:
            get(ref)

    def opens_the_gate_afterwards(book, again):
        gate = tmp_path / f"gate {again}"
        ref = book.post.remote(steady.remote("a", ftray.remote(wait_for_file).remote(gate)))
        time.sleep(2)
        gate.touch()
        get(ref)

    methods = first_of_equal_tasks, last_poll, in_order_of_completion, waits_only_once, opens_the_gate_afterwards
    found = posted(tmp_path, {method.__name__: method for method in methods})
    assert found == {name: ["a"] for name in found}


def end_actors_of_crashed_runs(cluster):
    for host in list(cluster.nodes):
        cluster.kill_node(host)


def option_in_effect(kind):
    """The one of `NAMES` that `options_for` has put into this kind of option."""
    context = ftray.get_runtime_context()
    if kind == "name":
        return context.get_task_name(), stamp()
    if kind == "runtime_env":
        return context.runtime_env["env_vars"]["NAME"], stamp()
    if kind == "label_selector":
        return context.get_node_labels()["name"], stamp()
    return NAMES[round(context.get_assigned_resources()["CPU"] * 100) - 1], stamp()


def options_for(kind, name):
    values = {
        "name": name,
        "runtime_env": {"env_vars": {"NAME": name}},
        "label_selector": {"name": name},
        "num_cpus": (NAMES.index(name) + 1) / 100,
    }
    return {kind: values[kind]}


@ftray.remote
class OptionReader:
    def read(self, kind):
        return option_in_effect(kind)


@simulated(nodes=0)
def test_calls_that_differ_only_in_their_options_are_told_apart(cluster, tmp_path):
    for name in NAMES:
        cluster.add_node(1, labels={"name": name})

    def task(kind, name):
        return ftray.remote(option_in_effect).options(**options_for(kind, name)).remote(kind)

    def actor(kind, name):
        return OptionReader.options(**options_for(kind, name)).remote().read.remote(kind)

    def method(make, kind, book, again):
        refs = {name: make(kind, name) for name in (NAMES[::-1] if again else NAMES)}
        one_by_one(refs.get)(book, again)

    cases = [(task, "name"), *itertools.product((task, actor), ("num_cpus", "label_selector", "runtime_env"))]
    methods = {f"{make.__name__} {kind}": partial(method, make, kind) for make, kind in cases}
    assert posted(tmp_path, methods) == dict.fromkeys(methods, NAMES)
    assert not warnings_in(cluster, "durable actor")
    end_actors_of_crashed_runs(cluster)


@simulated()
def test_options_that_differ_in_each_run_post_nothing_twice(cluster, tmp_path):
    def resized_tasks(book, again):
        one_by_one(stamped.options(num_cpus=0.1 + again / 10, name=f"run {again}").remote)(book, again)

    def resized_actor(book, again):
        source = Source.options(num_cpus=0.1 + again / 10).remote([])
        one_by_one(source.echo.remote)(book, again)

    def resized_handles(book, again):
        one_by_one(Source.options(num_cpus=0.1 + again / 10).remote)(book, again)

    methods = {method.__name__: method for method in (resized_tasks, resized_actor, resized_handles)}
    assert posted(tmp_path, methods) == dict.fromkeys(methods, NAMES)
    assert not warnings_in(cluster, "durable actor")
    end_actors_of_crashed_runs(cluster)


@simulated()
def test_more_calls_than_are_compared_one_by_one(cluster, tmp_path):
    names = [f"{number:03}" for number in range(CANDIDATES_MAX + 3)]

    def reordered(book, again):
        refs = list(items.remote(names))
        get([book.post.remote(ref) for ref in (refs[::-1] if again else refs)])

    def made_otherwise(book, again):
        refs = items.options(num_returns=len(names)).remote(tuple(names) if again else names)
        get([book.post.remote(ref) for ref in (refs[::-1] if again else refs)])

    assert posted(tmp_path, {"a": reordered, "b": made_otherwise}) == {"a": names, "b": names}


@simulated()
def test_results_that_cannot_be_recognised_cause_a_warning(cluster, tmp_path):
    def all_differs(book, again):
        get(book.post.remote(stamped.remote(("a", again))))

    def shuffled():
        yield from "ba" if (tmp_path / "swapped").exists() else "a"

    def swapped(book, again):
        for ref in ftray.remote(shuffled).remote():
            get(book.post.remote(ref))

    posted(tmp_path, {"all differs": all_differs, "swapped": swapped})
    assert len(warnings_in(cluster, "has not made an equal call again")) == 1
    assert len(warnings_in(cluster, "gave their values in another order")) == 1
