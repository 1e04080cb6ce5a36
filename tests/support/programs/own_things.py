"""A program whose classes and functions nobody can import, as those of scripts and notebooks are.

`test_own_things.py` runs it as `__main__`. It sends everything there is in it through each way to a worker and back.
"""

from __future__ import annotations

import abc
import collections
import email.mime.text
import enum
import functools
import html.parser
import logging.handlers
import threading
import typing
import unittest.mock
import urllib.request
import weakref
import wsgiref.util
import xml.dom.minidom
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import dask
import joblib

import ftray
from ftray.util import ActorPool, FtrayExecutor, register_serializer
from ftray.util.dask import ftray_dask_get
from ftray.util.joblib import register_ftray
from ftray.util.multiprocessing import Pool
from ftray.util.queue import Queue

SETTING = 1


@dataclass
class Point:
    x: int
    made = 0
    origin: typing.ClassVar[Any] = None

    def scaled(self) -> int:
        return self.x * SETTING


Point.origin = Point(0)


@dataclass(frozen=True, slots=True)
class Slotted:
    x: int


class Planet(enum.Enum):
    EARTH = (5, 6)
    WORLD = EARTH

    def __init__(self, mass: int, radius: int) -> None:
        self.mass = mass
        self.radius = radius


class Mode(enum.IntFlag):
    READ = 1
    WRITE = 2


Pair = collections.namedtuple("Pair", "a b")


class Shape(abc.ABC):
    kinds: typing.ClassVar[list[str]] = []

    def __init_subclass__(cls, /, name: str) -> None:
        cls.name = name
        cls.kinds.append(name)

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return 1

    @abc.abstractmethod
    def area(self) -> int: ...


class Square(Shape, name="square"):
    def __init__(self, side: int) -> None:
        super().__init__()
        self.side = side

    def area(self) -> int:
        return self.side**2

    @functools.cached_property
    def double(self) -> int:
        return 2 * self.side

    @functools.cache  # noqa: B019
    def cached(self) -> int:
        return 4


class Connection:
    def __init__(self, address: str) -> None:
        self.address = address
        self.lock = threading.Lock()


def make_local() -> Any:
    @dataclass
    class Local:
        x: int

    return Local


Local = make_local()


class BadRow(Exception):
    def __init__(self, row: int, *, why: str) -> None:
        super().__init__(f"row {row}")
        self.row = row
        self.why = why


VALUES: list[Any] = [Point(1), Slotted(2), Planet.EARTH, Mode(3), Pair(1, 2), Square(3), Local(4), Point, Planet, Local]
UserId = typing.NewType("UserId", int)
Kinds = typing.ParamSpec("Kinds")


@functools.lru_cache(maxsize=7)
def fibonacci(n: int) -> int:
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


@functools.singledispatch
def kind(value: Any) -> str:
    return "any"


@kind.register
def _(value: int) -> str:
    return "int"


LIVING = weakref.WeakValueDictionary({1: VALUES[0]})


def use_all() -> Any:
    """Whatever fails here when it is missing."""

    class Parser(html.parser.HTMLParser):
        mock = unittest.mock.sentinel

        def wrapper(self) -> str:
            return wsgiref.util.FileWrapper.__name__

    return [
        Parser().wrapper(),
        [xml.dom.minidom.parseString(text).documentElement.tagName for text in ("<a/>", "<b/>")],
        (lambda: urllib.request.quote("a b"))(),
        max(email.mime.text.MIMEText(each).get_payload() for each in "ab"),
        {port: port for port in [logging.handlers.SYSLOG_UDP_PORT]},
        Planet.EARTH.mass, Planet["WORLD"] is Planet.EARTH, list(Shape.kinds), Square(3).double, Square(3).cached(),
        fibonacci(10), fibonacci.cache_parameters()["maxsize"], kind(1), kind(""), UserId(5), Kinds.__name__,
        LIVING.get(1) in (None, VALUES[0]),
    ]  # fmt: skip


def make(index: int) -> Any:
    return VALUES[index]


def same(value: Any) -> Any:
    return value


def fail(row: int) -> Any:
    raise BadRow(row, why="it is odd")


BEGUN: Any = None


def begin(value: Any) -> None:
    global BEGUN
    BEGUN = value


class Reader:
    def get(self) -> Any:
        return BEGUN


def read(reader: Reader) -> Any:
    return reader.get(), BEGUN


def nested(count: int) -> list[Any]:
    """A pool in a task of a pool."""
    with Pool(1) as pool:
        made = pool.map(same, [Point(i) for i in range(count)])
        assert all(type(point) is Point for point in made)
        try:
            pool.apply(fail, (1,))
        except BadRow:
            made.append(Point(-1))
        return made


def check(way: str, run: Callable[[Any, Any], Any]) -> None:
    """`run(function, argument)` calls it on the other side."""
    global SETTING
    for index, value in enumerate(VALUES):
        for got in (run(make, index), run(same, value)):
            assert type(got) is type(value), (way, value, type(got))
            assert got == value, (way, value, got)
            assert got is value or not isinstance(value, type | Planet), (way, value)
    assert run(lambda _: use_all(), 0) == use_all(), way
    raised: Any = None
    try:
        run(fail, 5)
    except BadRow as error:
        raised = error
    assert (raised.row, raised.why) == (5, "it is odd"), way
    # What comes back leaves the program's own class as it is.
    scaled = Point.scaled
    late = run(same, Point(3))
    SETTING = 10
    assert late.scaled() == 30, way
    SETTING = 1
    assert Point.scaled is scaled, way
    print(way, flush=True)


@ftray.remote
class Worker:
    def call(self, function: Any, value: Any) -> Any:
        return function(value)


def in_actor_pool(pool: Any) -> Callable[[Any, Any], Any]:
    def run(function: Any, value: Any) -> Any:
        pool.submit(lambda actor, each: actor.call.remote(function, each), value)
        return pool.get_next()

    return run


def in_joblib(function: Any, value: Any) -> Any:
    with joblib.parallel_config(backend="ftray", n_jobs=2):
        return joblib.Parallel()(joblib.delayed(function)(each) for each in (value, value))[1]


def main() -> None:
    ftray.init(num_cpus=2)
    check("task", lambda function, value: ftray.get(ftray.remote(function).remote(value)))
    check("actor pool", in_actor_pool(ActorPool([Worker.remote()])))
    with Pool(1) as pool:
        check("apply", lambda function, value: pool.apply(function, (value,)))
        check("apply_async", lambda function, value: pool.apply_async(function, (value,)).get())
        check("map", lambda function, value: pool.map(function, [value])[0])
        check("starmap", lambda function, value: pool.starmap(function, [(value,)])[0])
        check("imap", lambda function, value: next(pool.imap(function, [value])))
        check("imap_unordered", lambda function, value: next(pool.imap_unordered(function, [value])))
        assert pool.apply(nested, (2,)) == [Point(0), Point(1), Point(-1)]
        told: list[Any] = []
        pool.apply_async(same, (Point(4),), callback=told.append).wait()
        pool.apply_async(fail, (4,), error_callback=told.append).wait()
        assert [type(each) for each in told] == [Point, BadRow], told
    with FtrayExecutor(1) as executor:
        check("executor", lambda function, value: executor.submit(function, value).result())
    with Pool(1, begin, (Point(9),)) as pool:
        assert [pool.apply(read, (Reader(),)) for _ in range(2)] == [(Point(9), Point(9))] * 2
        assert pool.apply(Reader().get) == Point(9)
    with FtrayExecutor(1, initializer=begin, initargs=(Point(9),)) as executor:
        assert [executor.submit(read, Reader()).result() for _ in range(2)] == [(Point(9), Point(9))] * 2
        assert list(executor.map(read, [Reader(), Reader()], chunksize=2)) == [(Point(9), Point(9))] * 2
        assert executor.submit(Reader().get).result() == Point(9)
    register_serializer(Connection, serializer=lambda each: each.address, deserializer=lambda text: Connection(text))
    assert ftray.get(ftray.remote(lambda each: each.address).remote(Connection("a"))) == "a"
    queue = Queue()
    ftray.get([ftray.remote(lambda: queue.put(VALUES[:7])).remote()])
    assert queue.get() == VALUES[:7]
    queue.shutdown()
    register_ftray()
    check("joblib", in_joblib)
    check("dask", lambda function, value: dask.delayed(function)(value).compute(scheduler=ftray_dask_get))


if __name__ == "__main__":
    main()
