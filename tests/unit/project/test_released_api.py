"""What programs of each release use is still there. `.ci/released_api.py` writes the records."""

from __future__ import annotations

import builtins
import json
import runpy
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest

from ftray.base.config import Config
from ftray.cli import main
from ftray.exceptions import TaskError, UserCodeException

pytestmark = pytest.mark.python_build

ROOT = Path(__file__).parents[3]
RECORDER = runpy.run_path(str(ROOT / ".ci" / "released_api.py"))

INTERNAL = {
    "ftray:ObjectRef",  # Only ftray calls these two constructors.
    "ftray.actor:ActorClass",
    "ftray.runtime_env:RuntimeEnv.says_something",  # No manual named it.
    "ftray.exceptions:E",  # These two were type variables.
    "ftray.util.actor_pool:V",
    "ftray.exceptions:UserCodeException",  # No manual showed that it took the arguments of `TaskError`.
}
"""Recorded entries that were never for programs, and have changed."""
STILL_TAKEN = {"buffer_callback has moved"}
"""`cloudpickle.Pickler` also takes it in its old position."""
SPLIT = ("ftray.exceptions:UserCodeException", {"ftray.exceptions:TaskError", "ftray.exceptions:RayTaskError"})
"""One class in 790a4a6, and two since. Each error from a task is both; one that a program constructs is not."""
MOVED_COMMANDS = {f"ftray sim {name}" for name in ("autoscaling", "programs", "scale", "scheduling", "week")}
MOVED_OPTIONS = {
    "ftray sim run": {"--schedule=", "--heads=", "--clients=", "--seconds=", "--pause-ms=", "--small"},
    "ftray microbenchmark": {"--against=", "--write=", "--update"},
}
"""The commands and options that test or compare ftray itself. The changelog names the `make` targets that have them."""


@pytest.fixture(scope="module", params=sorted(RECORDER["RECORDS"].glob("*.json")), ids=lambda path: path.stem)
def release(request):
    record = json.loads(request.param.read_text())
    record["names"] = {
        path: words
        for path, words in record["names"].items()
        if path not in INTERNAL and not path.startswith(f"{SPLIT[0]}.")
    }
    return record


def resolve(path):
    module, _, names = path.rpartition(":")
    return reduce(getattr, names.split("."), import_module(module) if module else builtins)


def exists(path):
    try:
        resolve(path)
    except AttributeError, ImportError:
        return False
    return True


def parse(words):
    """The names of positional parameters, and those that take a keyword, and those without a default."""
    names = [word.rstrip("=") for word in words]
    star = next((index for index, name in enumerate(names) if name[0] == "*"), len(names))
    slash = names.index("/") + 1 if "/" in names else 0
    required = {word for word in words if word.isidentifier()}
    return [name for name in names[:star] if name != "/"], {name for name in names[slash:] if name[0] != "*"}, required


def takes_any(words, stars):
    return any(word.startswith(stars) and word[len(stars) :].isidentifier() for word in words)


def refused_calls(old, new):
    """How a call that fits the old parameters can fail, or mean something else, with the new ones."""
    (old_order, old_keywords, old_required), (new_order, new_keywords, new_required) = parse(old), parse(new)
    found = [f"no {stars}" for stars in ("*", "**") if takes_any(old, stars) and not takes_any(new, stars)]
    if not takes_any(new, "**"):
        found += [f"no keyword {name}" for name in sorted(old_keywords - new_keywords - {"self"})]
    for index, name in enumerate(old_order):
        if index >= len(new_order) and not takes_any(new, "*"):
            found.append(f"no position for {name}")
        elif name in new_order and new_order.index(name) != index:
            found.append(f"{name} has moved")
    given = old_required | {now for then, now in zip(old_order, new_order) if then in old_required}
    return found + [f"{name} is required" for name in sorted(new_required - given)]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a b=", "a b= c= * d=", []),
        ("a / b", "x b", []),
        ("a * b=", "*args **options", []),
        ("a b=", "a c=", ["no keyword b"]),
        ("a b=", "a * b=", ["no position for b"]),
        ("a b=", "a c= b=", ["b has moved"]),
        ("a b=", "a b * c", ["b is required", "c is required"]),
        ("*args **options", "* a=", ["no *", "no **"]),
    ],
)
def test_the_comparison_of_parameters(old, new, expected):
    assert refused_calls(old.split(), new.split()) == expected


def test_released_names_exist(release):
    assert [path for path in release["names"] if not exists(path)] == []


def test_released_calls_still_fit(release):
    refused = {
        path: refused_calls(old, new)
        for path, old in release["names"].items()
        if old is not None and exists(path) and (new := RECORDER["parameters"](resolve(path))) is not None
    }
    assert {path: reasons for path, reasons in refused.items() if set(reasons) - STILL_TAKEN} == {}


def test_except_clauses_catch_what_they_caught(release):
    missed = [
        (raised, clause)
        for raised, clauses in release["caught_by"].items()
        for clause in clauses
        if not issubclass(resolve(raised), resolve(clause)) and not (raised == SPLIT[0] and clause in SPLIT[1])
    ]
    assert missed == []


def test_user_code_exception_catches_a_tasks_error():
    for cause in (None, KeyError(), UserCodeException("raised by a library")):
        with pytest.raises(UserCodeException):
            raise TaskError("f", "trace", cause).as_instance_of_cause()


def test_released_commands_take_their_parameters(release):
    now = dict(RECORDER["commands"]("ftray", main))
    kept = {command: words for command, words in release["commands"].items() if command not in MOVED_COMMANDS}
    assert [command for command in kept if command not in now] == []
    lines = [(command, word) for command in kept for word in set(kept[command]) - MOVED_OPTIONS.get(command, set())]
    assert [(command, word) for command, word in lines if word not in now[command]] == []


def test_released_settings_exist(release):
    assert release["settings"].keys() - set(Config.__struct_fields__) == set()
