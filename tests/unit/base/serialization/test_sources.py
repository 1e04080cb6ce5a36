"""Functions that were defined in no file bring their source along."""

from __future__ import annotations

import inspect
import linecache
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from ftray.base.serialization import sources
from ftray.base.serialization.codec import deserialize, serialize

CELL = "/tmp/ipykernel_7/123.py"
TEXT = "def outer():\n    def inner(x):\n        return 1 / x  # here\n    return inner\n"


@pytest.fixture(autouse=True)
def _forget() -> Iterator[None]:
    yield
    linecache.cache.pop(CELL, None)
    sources._received.clear()


def defined(text: str, name: str = CELL) -> Any:
    """The function `outer` of a cell."""
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, name, "exec"), names)
    return names["outer"]


def test_source_arrives_with_the_function() -> None:
    data = serialize({"a": defined(TEXT)(), "b": defined(TEXT)}).to_bytes()
    assert data.count(b"# here") == 1, "once in each pickle"
    del linecache.cache[CELL]
    arrived = deserialize(data)["a"]
    assert inspect.getsource(arrived) == "    def inner(x):\n        return 1 / x  # here\n"
    assert not vars(arrived)
    newer = serialize(defined(TEXT.replace("here", "there"))).to_bytes()
    linecache.cache.update({CELL: linecache.cache[CELL]})
    deserialize(newer)
    linecache.checkcache()
    assert "# there" in linecache.getline(CELL, 3)


def test_local_sources_are_not_overwritten() -> None:
    data = serialize(defined(TEXT)).to_bytes()
    defined(TEXT.replace("here", "newer"))
    deserialize(data)
    assert "# newer" in linecache.getline(CELL, 3)


def test_a_file_stays_where_it_is_and_so_does_a_huge_text() -> None:
    assert sources.source_of(defined.__code__) is None
    assert sources.source_of(defined(TEXT).__code__) == (CELL, TEXT)
    assert sources.source_of(defined(TEXT + "#" * sources.TEXT_CHARS_MAX).__code__) is None
    unknown = compile("lambda: 1", "<string>", "eval")
    assert sources.source_of(unknown) is None


def test_python_c_is_distinguished_from_other_code_without_a_file() -> None:
    program = """
import sys
from ftray.base.serialization.sources import file_of, source_of
def f():
    return [x for x in ()]
exec("def g():\\n    return 1")
inner = f.__code__.co_consts[1] if hasattr(f.__code__.co_consts[1], "co_name") else f.__code__
print(file_of(f.__code__), file_of(inner), file_of(g.__code__), source_of(f.__code__)[1] == sys.orig_argv[-1])
"""
    said = subprocess.run([sys.executable, "-Bc", program], capture_output=True, text=True, check=True)
    assert said.stdout.strip() == "<python -c> <python -c> <string> True"
