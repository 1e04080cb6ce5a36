"""What a pickled function or class is seen to set and to import."""

from __future__ import annotations

import functools
import os
import sys

import pytest

from ftray.base.preload.scanning import ANY, Scan
from ftray.base.serialization.codec import dump_inband


def variables_set_by(code):
    scan = Scan(dump_inband(code))
    return scan.loading.variables | scan.starting.variables | scan.later.variables


def defined(source):
    scope = {"__name__": "program", "os": os, "environ": os.environ, "functools": functools}
    exec(compile(source, "/home/user/program.py", "exec"), scope)
    return scope["code"]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("os.environ['A'] = str(x)", {"A"}),
        ("environ['A'] = '1'", {"A"}),
        ("del os.environ['A']", {"A"}),
        ("os.environ.setdefault('A', '1')", {"A"}),
        ("os.environ.pop('A', None)", {"A"}),
        ("os.environ[x] = '1'", {ANY}),
        ("os.environ.update(x)", {ANY}),
        ("os.environ |= x", {ANY}),
        ("os.putenv('A', '1')", {ANY}),
        ("alias = os.environ; alias['A'] = '1'", {ANY}),
        ("return os.environ['A'], os.environ[x], os.environ.get('A'), 'A' in os.environ, os.getenv('A')", set()),
        ("return {**os.environ.copy(), 'A': '1'}", set()),
        ("return dict(os.environ), dict(environ, A='1'), {**os.environ}, [name for name in os.environ]", set()),
        ("subprocess.run(x, env=os.environ); subprocess.run(x, env=os.environ, check=True)", set()),
        ("with mock.patch.dict(os.environ, x): pass", {ANY}),
        ("with mock.patch.dict('os.environ', x): pass", {ANY}),
        ("import numpy, json, no_such_module", set()),
    ],
)
def test_writes_are_told_from_reads(body, expected):
    assert set(variables_set_by(defined(f"def code(x):\n    {body}"))) == expected


@pytest.mark.parametrize(
    "source",
    [
        "def code(): return sets()",
        "def code(): return [sets() for _ in range(2)]",
        "def code(then=sets): pass",
        "code = (lambda inner: lambda: inner())(sets)",
        "code = functools.partial(print, sets)",
        "class Base:\n    method = staticmethod(sets)\nclass code(Base): pass",
        "class Callable:\n    __call__ = sets\ncode = ([Callable()], {})",
        "import collections as c, enum\ncode = [c.deque([1]), c.OrderedDict(a={1}), enum.Enum('E', 'a').a, sets]",
        "code = functools.wraps(print)(lambda: sets())",
    ],
)
def test_code_is_found_wherever_it_can_be_reached(source):
    assert set(variables_set_by(defined(f"def sets(): os.environ['A'] = '1'\n{source}"))) == {"A"}


def test_the_users_modules_are_read_without_running_them(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "__init__.py").write_text("raise SystemExit")
    (tmp_path / "project" / "first.py").write_text("from . import second\nimport broken")
    (tmp_path / "project" / "second.py").write_text("from . import first\nimport os\nos.environ['A'] = '1'")
    (tmp_path / "broken.py").write_text("def")
    monkeypatch.syspath_prepend(tmp_path)
    assert set(variables_set_by(defined("def code():\n    from project import first"))) == {"A"}
    assert "project" not in sys.modules


def test_installed_code_is_not_read():
    assert list(variables_set_by([pytest.MonkeyPatch, os.execvpe])) == []


def test_a_pickle_within_the_pickle_may_set_anything():
    assert variables_set_by(dump_inband(defined("def code(): os.environ['A'] = '1'"))) == {ANY}


CLASS = """
def unused():
    import jax
class code:
    def __init__(self):
        self.prepare()
    def prepare(self):
        import pandas
    def train(self):
        import torch
"""


def test_the_imports_of_a_constructor_are_told_from_those_of_methods(tmp_path, monkeypatch):
    (tmp_path / "models.py").write_text("import numpy" + CLASS)
    monkeypatch.syspath_prepend(tmp_path)
    by_reference = Scan(b"cmodels\ncode\n.")
    assert by_reference.loading.packages == {"models", "numpy"} and "models" not in sys.modules
    for scan in (by_reference, Scan(dump_inband(defined(CLASS)))):
        assert (scan.starting.packages, scan.later.packages) == ({"pandas"}, {"torch"})


def test_code_that_loads_by_name_is_found_with_the_names_that_it_may_load():
    scan = Scan(dump_inband(defined("def code(name): import numpy; __import__(name)")), dump_inband(("scipy.stats",)))
    assert scan.loads_by_name and scan.mentioned() & {"numpy", "scipy"} == {"scipy"}
