"""Which functions and variables the walk of the user's code finds."""

from __future__ import annotations

from typing import Any

import pytest

from ftray.base.serialization.reached_code import Reach, SentCode, UserCode

LIBRARY = """
def decorate(function):
    def wrapper(): return function()
    return wrapper

class Remote:
    def __init__(self, function): self.__wrapped__ = function
    def __call__(self): pass
"""
PROGRAM = """
import functools
LIMIT = 1

@decorate
def decorated(): return LIMIT

@functools.cache
def cached(default=None): pass

@Remote
def elsewhere(): pass

def unused(): pass

class Actor:
    count = 0
    def call(self): return self.helper(), decorated(), elsewhere
    def helper(self): pass
    @property
    def other(self): return cached()
"""


@pytest.fixture
def actor() -> Any:
    library: dict[str, Any] = {"__name__": "msgspec"}
    exec(compile(LIBRARY, "/venv/site-packages/msgspec/more.py", "exec"), library)
    program = {**library, "__name__": "__main__"}
    exec(compile(PROGRAM, "/home/me/job.py", "exec"), program)
    return program["Actor"]


def names(reach: Reach) -> set[str]:
    return {function.__name__ for function in reach.functions}


def test_a_class_reaches_what_its_methods_use_but_no_remote_function(actor: Any) -> None:
    reach = Reach(UserCode(), [actor])
    assert names(reach) == {"call", "helper", "other", "decorated", "cached"}
    stored = {("global", "__main__", "LIMIT"), ("class attribute", "Actor", "count"), ("default", "cached", "0")}
    assert stored <= reach.variables.keys()


def test_a_method_reaches_only_the_methods_that_it_mentions(actor: Any) -> None:
    assert names(Reach(UserCode(), [actor.call], methods_of=actor)) == {"call", "helper", "decorated"}


def test_code_that_is_sent_includes_its_remote_functions(actor: Any) -> None:
    assert names(Reach(SentCode(actor), [actor.call], with_remote=True)) == {"call", "decorated", "elsewhere"}
