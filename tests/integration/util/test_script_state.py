"""Pools and executors treat the state of a main script as the standard library does."""

from __future__ import annotations

import pickle
import random
import threading

import numpy as np
import pytest

from ftray.base.serialization.codec import deserialize, serialize
from ftray.util import FtrayExecutor
from ftray.util.multiprocessing import Pool

SESSION = {"num_cpus": 2}
pytestmark = [pytest.mark.usefixtures("workers"), pytest.mark.heavy]

SCRIPT = """
import functools

class Settings:
    level = None

level = None

def initialize():
    global level
    level = Settings.level = from_attribute.level = 7

def from_class(_):
    return Settings.level

def from_attribute(_):
    return from_attribute.level

@functools.cache
def from_global(_):
    return level
"""


@pytest.mark.parametrize("kind", [Pool, FtrayExecutor])
def test_calls_see_what_the_initializer_has_set(kind):
    script = {"__name__": "__main__"}
    exec(SCRIPT, script)
    with kind(1, initializer=script["initialize"]) as pool:
        for name in ("from_class", "from_attribute", "from_global"):
            assert list(pool.map(script[name], [1, 2])) == [7, 7], name


@pytest.mark.parametrize("function", [random.random, random.choice, np.random.rand])
def test_a_random_function_uses_the_generator_of_its_reader(function):
    assert deserialize(serialize(function).to_bytes()) is function


def test_a_generator_of_the_program_keeps_its_state():
    draw = random.Random(1).random
    assert deserialize(serialize(draw).to_bytes())() == draw()


@pytest.mark.parametrize("size", [3, 100_000])
def test_the_input_of_imap_may_reuse_its_buffer(size):
    def blocks():
        block = np.zeros(size)
        for number in range(40):
            block[:] = number
            yield block

    with Pool(2) as pool:
        assert list(pool.imap(np.max, blocks())) == list(range(40))


def test_an_item_of_imap_that_cannot_be_pickled_fails_alone():
    with Pool(1) as pool:
        results = pool.imap(len, [[1], [threading.Lock()], [1, 2]])
        assert next(results) == 1
        with pytest.raises((TypeError, pickle.PicklingError)):
            next(results)
        assert list(results) == [2]
