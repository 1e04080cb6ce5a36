"""A durable actor's repeated method makes the same calls if the results that they carry have the same values."""

from __future__ import annotations

import dataclasses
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

    def count(self, ignored):
        return len(self.names)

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


@simulated()
def test_results_that_would_differ_in_each_run_are_kept(cluster, tmp_path):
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
def test_a_call_whose_argument_waits_for_its_method_is_repeated(cluster, tmp_path):
    def opens_the_gate_afterwards(book, again):
        gate = tmp_path / f"gate {again}"
        ref = book.post.remote(steady.remote("a", ftray.remote(wait_for_file).remote(gate)))
        time.sleep(2)
        gate.touch()
        get(ref)

    assert posted(tmp_path, {"gate": opens_the_gate_afterwards}) == {"gate": ["a"]}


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


@simulated(nodes=0)
def test_calls_that_differ_only_in_their_options_are_told_apart(cluster, tmp_path):
    for name in NAMES:
        cluster.add_node(1, labels={"name": name})

    def task(kind, name):
        return ftray.remote(option_in_effect).options(**options_for(kind, name)).remote(kind)

    def method(make, kind, book, again):
        refs = {name: make(kind, name) for name in (NAMES[::-1] if again else NAMES)}
        one_by_one(refs.get)(book, again)

    methods = {kind: partial(method, task, kind) for kind in ("name", "num_cpus", "label_selector", "runtime_env")}
    assert posted(tmp_path, methods) == dict.fromkeys(methods, NAMES)
    assert not warnings_in(cluster, "durable actor")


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
def test_other_values_are_other_calls(cluster, tmp_path):
    def all_differs(book, again):
        get(book.post.remote(stamped.remote(("a", again))))

    def shuffled():
        yield from "ba" if (tmp_path / "swapped").exists() else "a"

    def swapped(book, again):
        for ref in ftray.remote(shuffled).remote():
            get(book.post.remote(ref))

    def polls(book, again):
        get([book.count.remote(time.time()) for _ in range(2 - again)])

    assert posted(tmp_path, {"swapped": swapped, "polls": polls}) == {"swapped": ["a", "b"], "polls": []}
    with pytest.raises(ftray.exceptions.RepeatedCallError, match=r"Book\.run has run again, .* call of Book\.post"):
        posted(tmp_path, {"all differs": all_differs})


@simulated()
def test_a_call_that_waited_for_its_argument_at_a_crash_need_not_be_repeated(cluster, tmp_path):
    def method(book, again):
        runs = tmp_path / "runs"
        with runs.open("a") as file:
            file.write(".")
        if runs.read_text() == "..":
            ftray.wait([book.post.remote(steady.remote("c", 0))], timeout=0.02)
            die()
        one_by_one(lambda name: steady.remote(name, 0))(book, again)

    assert posted(tmp_path, {"twice": method}) == {"twice": NAMES}
