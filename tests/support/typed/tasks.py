"""Tasks: what `remote` takes and returns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar, reveal_type

import ftray

T = TypeVar("T")


@ftray.remote
def label(number: int, prefix: str = "", *, width: int = 0) -> str:
    return f"{prefix}{number:{width}}"


@ftray.remote(num_cpus=2, max_retries=5, retry_exceptions=[ConnectionError])
def total(numbers: Sequence[float]) -> float:
    return sum(numbers)


@ftray.remote
def countdown(start: int) -> Iterator[int]:
    yield from range(start, 0, -1)


@ftray.remote
def words(text: str) -> Iterable[str]:
    yield from text.split()


@ftray.remote(num_returns=2)
def halves(text: str) -> tuple[str, str]:
    return text[:1], text[1:]


@ftray.remote
def first(values: list[T]) -> T:
    return values[0]


@ftray.remote
def fibonacci(n: int) -> int:
    return n if n < 2 else sum(ftray.get([fibonacci.remote(n - 1), fibonacci.remote(n - 2)]))


# Results.
ref = label.remote(1)
reveal_type(ref)  # is ObjectRef[str]
reveal_type(ftray.get(ref))  # is str
reveal_type(total.remote([1, 2]))  # is ObjectRef[float]
reveal_type(first.remote(["a"]))  # is ObjectRef[str]
reveal_type(countdown.remote(3))  # is ObjectRefGenerator[int]
for item in countdown.remote(3):
    reveal_type(ftray.get(item))  # is int
for word in words.remote("a b"):
    print(ftray.get(word))
left, right = halves.remote("ab")
reveal_type(left)  # is ObjectRef[Any]

# Options change no types, but for the number of results.
reveal_type(label.options(name="short", num_cpus=0.5).remote(1))  # is ObjectRef[str]
reveal_type(halves.options(num_returns=1).remote("ab"))  # is Any
reveal_type(label.options(num_returns=3).remote(1))  # is list[ObjectRef[Any]]

# Arguments, by position and by name.
label.remote(1, "n", width=3)
label.remote(number=1, width=3)
label.remote("a")  # wrong
label.remote(1, 2)  # wrong
label.remote(1, "n", 3)  # wrong
label.remote()  # wrong: mypy
label.remote(1, with_=3)  # wrong: mypy
label.remote(1, width="wide")  # wrong: mypy
countdown.remote("a")  # wrong
halves.remote(3)  # wrong

# Each may be a reference to what is asked for.
three = ftray.put(3)
numbers = ftray.put([1, 2])
label.remote(three)
label.remote(three, ref, width=three)
label.remote(3, ref)
label.remote(number=three, prefix="n")
total.remote(numbers)
reveal_type(first.remote(numbers))  # is ObjectRef[int]; alone: an error
label.remote(ref)  # wrong
label.remote(3, three)  # wrong
total.remote(ref)  # wrong
label.remote(number=ref)  # wrong: mypy

# A remote function is called by `remote` only.
label(1)  # wrong
label.__wrapped__(1)
