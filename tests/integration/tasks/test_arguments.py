"""Arguments by value: pickled once, stored when they are large, and let go of after the call."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ftray
from ftray import exceptions
from ftray.util.multiprocessing import Pool

pytestmark = pytest.mark.usefixtures("session")


class Rows:
    """Counts how often it is pickled, and arrives as a tuple."""

    def __init__(self, count: int) -> None:
        self.rows = [str(i) for i in range(count)]
        self.pickled = 0

    def __reduce__(self) -> Any:
        self.pickled += 1
        return tuple, (self.rows,)


@ftray.remote
def sizes(*args: Any, **kwargs: Any) -> list[Any]:
    return [each if isinstance(each, int) else len(each) for each in (*args, *kwargs.values())]


@ftray.remote
class Sizes:
    def __init__(self, *args: Any) -> None:
        self.made = [len(each) for each in args]

    def get(self, *args: Any, **kwargs: Any) -> list[Any]:
        return self.made + [len(each) for each in (*args, *kwargs.values())]


def test_each_argument_is_pickled_once_whatever_its_size() -> None:
    small = Rows(3)
    large = Rows(60_000)
    other = Rows(50_000)
    assert ftray.get(sizes.remote(large)) == [60_000]
    assert ftray.get(sizes.remote(small, 7, large, "x" * 200_000, np.ones(30_000), ftray.put("ab"), last=other)) == [
        3, 7, 60_000, 200_000, 30_000, 2, 50_000,
    ]  # fmt: skip
    actor = Sizes.remote(large, small)
    assert ftray.get(actor.get.remote(small, other, k=large)) == [60_000, 3, 3, 50_000, 60_000]
    assert (small.pickled, large.pickled, other.pickled) == (3, 4, 2)
    with Pool(1) as pool:
        assert pool.map(len, [large, small]) == [60_000, 3]
        assert (small.pickled, large.pickled) == (4, 5)


def test_references_inside_of_large_arguments_hold_what_they_lead_to() -> None:
    @ftray.remote
    def follow(first: Any, second: Any) -> Any:
        return ftray.get([first[0], second[0]]), first[0] == second[0]

    ref = ftray.put("here")
    answer = follow.remote([ref, "x" * 200_000], {0: ref, **dict.fromkeys(range(1, 30), "y" * 90_000)})
    del ref
    assert ftray.get(answer) == (["here", "here"], True)


def test_a_large_argument_that_cannot_be_pickled_is_named() -> None:
    with pytest.raises(exceptions.SerializationError, match=r"argument 2\[1\]"):
        sizes.remote(Rows(60_000), [1, (each for each in "a")])
