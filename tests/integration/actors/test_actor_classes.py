"""Remote classes and functions that use themselves and each other, and what stands for the plain class.

They are all defined in this module, under whose names the remote ones stand: their plain ones are therefore pickled by
value, as those of a script are.
"""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass
from typing import Any, Generic, TypeVar
from unittest import mock

import pytest

import ftray
from ftray import exceptions

pytestmark = pytest.mark.usefixtures("session")

T = TypeVar("T")


def value(ref: Any) -> Any:
    return ftray.get(ref, timeout=20)


class Base:
    def down(self, n: int) -> Any:
        """From a base class that names the derived one, which stands for it."""
        return value(Node.remote(n).back.remote(n - 1)) if n else "base"


@ftray.remote(num_cpus=0)
class Node(Base):
    """A class that makes actors of itself and of others."""

    LIMIT = 2
    Small: Any

    class Error(Exception):
        pass

    def __init__(self, n: int, *, step: int = 1) -> None:
        self.n = n

    def back(self, n: int) -> Any:
        return value(Mutual.remote().back.remote(n - 1)) if n > 0 else "node"

    @ftray.method(num_returns=2)
    def two(self) -> Any:
        return self.n, Node.LIMIT

    def values(self, n: int) -> Any:
        yield n
        if n:
            yield from (value(ref) for ref in Node.Small.remote(n).values.remote(n - 1))

    def refused(self) -> Any:
        with pytest.raises(TypeError, match=r"^Node\(n: 'int', \*, step: 'int' = 1\): missing a required.* 'n'"):
            Node.remote()  # type: ignore[call-arg]
        return value(Node.options(num_cpus=0).remote(self.n + 1).two.remote())

    @staticmethod
    def clean(word: str) -> str:
        return word.strip()

    @classmethod
    def limit(cls) -> int:
        return cls.LIMIT

    def inside(self) -> Any:
        Node.__init__(self, 7)  # type: ignore[misc]
        Node.LIMIT += 1
        try:
            raise Node.Error
        except Node.Error:
            return self.n, self.LIMIT, Node.limit(), Node.clean(" a "), Node.__doc__, isinstance(self, Node)


Node.Small = Node.options(max_concurrency=2)


@ftray.remote(num_cpus=0, concurrency_groups={"io": 1})
class Mutual:
    @ftray.method(concurrency_group="io")
    async def back(self, n: int) -> Any:
        if n <= 0:
            return "mutual"
        return (await asyncio.gather(Node.remote(n).back.remote(n - 1), Mutual.remote().back.remote(-1)))[0]


@ftray.remote(num_cpus=0)
def factorial(n: int, product: int = 1, *, step: int = 1) -> Any:
    """A function with defaults that calls itself, and goes through an actor at last."""
    if n > 1:
        return value(factorial.remote(n - step, product * n))
    return value(Through.remote().call.remote(product))


@ftray.remote(num_cpus=0)
class Through:
    def call(self, product: int) -> Any:
        return value(factorial.remote(1, product)) if product < 0 else (product, factorial.__name__, factorial.__doc__)


def test_actors_make_actors_of_their_own_class() -> None:
    node = Node.remote(1)
    assert value(node.down.remote(0)) == "base"
    assert [value(node.down.remote(n)) for n in (1, 2, 3)] == ["node", "mutual", "node"]
    assert value(node.refused.remote()) == [2, 2]
    assert [value(ref) for ref in node.values.remote(2)] == [2, 1, 0]


def test_functions_call_themselves() -> None:
    assert value(factorial.remote(3)) == (6, "factorial", factorial.__wrapped__.__doc__)

    @ftray.remote
    def local(n: int, by: int = 1) -> Any:
        return 1 + value(local.remote(n - by)) if n else 0

    assert value(local.remote(2)) == 2


def test_a_remote_class_has_the_attributes_of_the_plain_one() -> None:
    assert (Node.LIMIT, Node.limit(), Node.clean(" a "), Node.__name__, Node.__doc__) == (
        2, 2, "a", "Node", Node.__wrapped__.__doc__,
    )  # fmt: skip
    assert list(inspect.signature(Node).parameters) == ["n", "step"]
    assert isinstance(Node.__wrapped__(3), Node)
    assert issubclass(Node.__wrapped__, Node)
    assert (Node | None) is not None
    assert value(Node.remote(1).inside.remote()) == (7, 3, 3, "a", Node.__doc__, True)
    assert Node.LIMIT == 2, "an actor's process has a class of its own"
    for wrong in (Node.back, Node.Small.back):
        with pytest.raises(TypeError, match=r"Node\.back is a method of actors: make one with Node\.remote\(\.\.\.\)"):
            wrong(1)
    with pytest.raises(AttributeError, match="nothing"):
        _ = Node.nothing
    with pytest.raises(AttributeError, match=r"put other decorators of it below @ftray\.remote"):
        dataclass(Node)


def test_what_is_set_on_a_remote_class_is_seen_by_later_actors() -> None:
    earlier = Node.remote(1)
    assert value(earlier.two.remote()) == [1, 2]
    with mock.patch.object(Node, "LIMIT", 9), mock.patch.object(Node, "clean", str.upper):
        assert value(Node.Small.remote(1).two.remote()) == [1, 9]
        assert value(Node.remote(1).inside.remote())[2:4] == (10, " A ")
        assert value(earlier.two.remote()) == [1, 2]
    with mock.patch.object(Node, "back", lambda self, n, m: n + m):
        assert value(Node.remote(1).back.remote(1, 2)) == 3
    assert value(Node.remote(1).back.remote(0)) == "node"
    assert value(Node.remote(1).inside.remote())[2:4] == (3, "a")


def test_generic_classes_and_dataclasses() -> None:
    @ftray.remote
    @dataclass
    class Box(Generic[T]):
        content: T
        size: int = 1

        def show(self) -> Any:
            return self.content, self.size

    assert value(Box[str].remote("a").show.remote()) == ("a", 1)


def test_wrong_arguments_are_refused_at_the_call() -> None:
    @ftray.remote
    class Sums:
        def add(self, a: int, b: int = 1, *more: int, c: int = 0) -> int:
            return a + b + sum(more) + c

        @staticmethod
        def static(a: int) -> int:
            return a

        async def only(self, *, key: int) -> int:
            return key

    sums = Sums.options(name="sums").remote()

    def judge(handle: Any) -> list[Any]:
        assert value([handle.add.remote(1), handle.add.remote(1, 2, 3, c=4), handle.static.remote(5)]) == [2, 10, 5]
        assert value(handle.only.remote(key=6)) == 6
        said = []
        for method, args, kwargs in (
            (handle.add, (), {}),
            (handle.add, (1,), {"d": 1}),
            (handle.static, (1, 2), {}),
            (handle.only.options(num_returns=1), (1,), {}),
        ):
            try:
                said.append(method.remote(*args, **kwargs))
            except TypeError as error:
                said.append(str(error))
        return said

    @ftray.remote
    def elsewhere(handle: Any) -> Any:
        return judge(handle), judge(ftray.get_actor("sums"))

    wanted = [
        "Sums.add(a, b=..., *more, c=...): missing a required argument: 'a'",
        "Sums.add(a, b=..., *more, c=...): got an unexpected keyword argument 'd'",
        "Sums.static(a): too many positional arguments",
        "Sums.only(*, key): too many positional arguments",
    ]
    assert judge(sums) == wanted
    assert value(elsewhere.remote(sums)) == (wanted, wanted)


def test_a_method_that_raises_type_error_is_no_wrong_call() -> None:
    @ftray.remote
    class Raises:
        def method(self) -> None:
            raise TypeError("its own")

    with pytest.raises(exceptions.TaskError, match="its own"):
        value(Raises.remote().method.remote())
