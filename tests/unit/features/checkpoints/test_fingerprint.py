"""What changes the hash of code and arguments, and what does not."""

from __future__ import annotations

import collections
import datetime
import decimal
import importlib
import linecache
import os
import pathlib
import re
import subprocess
import sys
import textwrap

import numpy as np
import pytest

from ftray.features.checkpoints.fingerprint import Fingerprinter, UnstableError
from ftray.features.checkpoints.first_keys import FirstFingerprinter
from ftray.features.checkpoints.keys import Scope
from ftray.features.checkpoints.modules import version_of

pytestmark = pytest.mark.python_build

PROGRAM = """
import abc, dataclasses, enum, functools, logging, math, threading, typing
from random import random

LIMIT = 10
UNUSED = 1
TAGS = {"a", "b", "c"}
log, lock = logging.getLogger("program"), threading.Lock()

class Colour(enum.Enum):
    RED = 1
    BLUE = 2

class Base(abc.ABC):
    factor = 2
    @property
    def size(self): return 3
    @staticmethod
    def make(): return 4
    @functools.cached_property
    def slow(self): return 11

@dataclasses.dataclass(frozen=True)
class Point(Base):
    x: int = 5
    more: typing.Optional["Point"] = None
    def norm(self): return super().size

class Pair(typing.NamedTuple):
    left: int = 12

def logged(function):
    @functools.wraps(function)
    def wrapper(*args): return function(*args)
    return wrapper

@logged
def decorated(): return 13

@functools.lru_cache
def cached(): return 6

@functools.singledispatch
def generic(value): return 14

def even(n): return n == 0 or odd(n - 1)
def odd(n): return n != 0 and even(n - 1)
def adder(n): return lambda x: x + n
up, down, bound = adder(7), adder(8), functools.partial(even, 15)
def unrelated(): return 9

def task(x, scale=1.5, *, mode="fast"):
    # a comment
    with lock:
        log.info("%s", random())
    try:
        inner = [cached() + LIMIT for _ in TAGS if x in {"p", "q", "r"}]
    except KeyError:
        pass
    return inner, Point(), Pair(), {Colour.RED}, even(x), up(1) - down(1), math.sqrt(x), decorated(), generic(x), bound
"""


def digest(value):
    return Fingerprinter().digest(value)


def code_digest(source, file="program.py"):
    variables = {"__name__": "__main__"}
    exec(compile(source, file, "exec", dont_inherit=True), variables)
    return digest(variables["task"])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("LIMIT = 10", "LIMIT = 10.0"), ('"b", "c"', '"b", "d"'), ("BLUE = 2", "BLUE = 3"),
        ("factor = 2", "factor = 3"),
        ("return 3", "return 0"), ("return 4", "return 0"), ("int = 5", "int = 0"), ("return 6", "return 0"),
        ("return 11", "return 0"), ("int = 12", "int = 0"), ("return 13", "return 0"), ("return 14", "return 0"),
        ("even, 15", "even, 0"), ("n != 0 and", "n != 1 and"), ("adder(7), adder(8)", "adder(8), adder(7)"),
        ("1.5", "2.5"), ('"fast"', '"slow"'), ("KeyError", "OSError"), ("math.sqrt", "math.exp"), ('"r"}', '"s"}'),
        ("x + n", "x - n"), ("super().size", "super().factor"), ("frozen=True", "frozen=False"),
    ],
)  # fmt: skip
def test_a_change_to_what_a_task_uses_changes_its_hash(old, new):
    assert old in PROGRAM
    assert code_digest(PROGRAM.replace(old, new)) != code_digest(PROGRAM)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("UNUSED = 1", "UNUSED = 2"), ("return 9", "return 0"), ("# a comment", '"""A docstring."""'),
        ("LIMIT = 10", "\n\n\nLIMIT = 10"), ("return inner, Point(),", "return inner, \\\n Point(),"),
    ],
)  # fmt: skip
def test_other_changes_do_not(old, new):
    assert code_digest(PROGRAM.replace(old, new), "/elsewhere/other.py") == code_digest(PROGRAM)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("expression", "counts"),
    [
        ('T.get("a")', False), ('T.get("a", 0)', False), ('T["inner"].get("a")', False), ('T.get("b")', True),
        ('T.get("a" + x)', True), ('T.get("a" if x else "b")', True), ('map(T.get, "ab")', True),
    ],
)  # fmt: skip
def test_of_a_dict_only_the_key_counts_that_get_names(expression, counts):
    def digest(number):
        variables = {"__name__": "__main__", "T": {"a": 1, "b": number, "inner": {"a": 1, "b": number}}}
        return Fingerprinter().digest(eval(f"lambda x: {expression}", variables))

    assert (digest(1) != digest(2)) == counts


def test_hashes_do_not_depend_on_the_process_or_its_hash_seed():
    script = PROGRAM + textwrap.dedent("""
        from ftray.features.checkpoints.fingerprint import Fingerprinter
        print(Fingerprinter().digest((task, {"k": {Point(1), Point(2), "s", ("t", Colour.RED), Colour.BLUE}})).hex())
    """)
    printed = {
        subprocess.check_output([sys.executable, "-c", script], env={**os.environ, "PYTHONHASHSEED": seed})
        for seed in ("1", "2")
    }
    assert len(printed) == 1


@pytest.mark.parametrize(
    ("program", "unused_counts"),
    [
        ("import own_helpers\ndef task(): return own_helpers.scale()", False),
        ("from own_helpers import scale\ndef task(): return scale()", False),
        ("import own_helpers\ndef task(): return getattr(own_helpers, 'scale')()", True),
    ],
)
def test_the_users_modules_count_transitively(program, unused_counts, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def with_settings(text):
        (tmp_path / "own_helpers.py").write_text("import own_settings\ndef scale(): return own_settings.FACTOR")
        (tmp_path / "own_settings.py").write_text(text)
        importlib.invalidate_caches()
        try:
            return code_digest(program)
        finally:
            linecache.clearcache()
            for name in ("own_helpers", "own_settings"):
                sys.modules.pop(name, None)

    first = with_settings("FACTOR = 1\nOTHER = 1")
    assert with_settings("# moved\n\nFACTOR = 1\nOTHER = 1") == first
    assert with_settings("FACTOR = 2\nOTHER = 1") != first
    assert (with_settings("FACTOR = 1\nOTHER = 2") != first) == unused_counts


def test_installed_packages_count_by_version(monkeypatch):
    program = "import numpy\ndef task(): return numpy.ones(1)"
    assert (version_of("numpy.linalg"), version_of("json"), version_of(__name__)) == (np.__version__, "python", None)
    before = code_digest(program)
    monkeypatch.setattr("ftray.features.checkpoints.modules.distribution_version", lambda package, file: "99")
    version_of.cache_clear()
    try:
        assert code_digest(program) != before
    finally:
        version_of.cache_clear()


def test_a_package_in_a_target_folder_is_installed_too(tmp_path, monkeypatch):
    """Otherwise a value of its class is hashed with all the code that this reaches, which for torch never ends."""
    (tmp_path / "targeted-1.5.dist-info").mkdir()
    (tmp_path / "targeted-1.5.dist-info" / "METADATA").write_text("Name: targeted\nVersion: 1.5\n")
    (tmp_path / "targeted-1.5.dist-info" / "RECORD").write_text("targeted.py,,\n")
    (tmp_path / "targeted.py").write_text("class Tensor: pass")
    (tmp_path / "beside_it.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "targeted", module := importlib.import_module("targeted"))
    assert (version_of("targeted"), version_of("beside_it")) == ("1.5", None)
    now = Fingerprinter()
    first = FirstFingerprinter()
    for each in (now, first):
        each.digest(module.Tensor())
    assert (now.classes, first.classes) == ([], [module.Tensor])


class Plain:
    def __init__(self, value):
        self.value = value


def cycle(item):
    found = [item]
    found.append(found)
    return found


def different_values():
    grid = np.arange(6)
    return [
        grid, grid.reshape(2, 3), grid.reshape(3, 2), grid.reshape(2, 3).T, grid[::2], grid.astype("u8"), grid[:0],
        np.array(1), np.int64(1), np.float32(1), 1, np.array(["a", None]), np.array(["b", None]),
        np.array([(1, 2.0)], "i1,f8"), np.array([(1, 3.0)], "i1,f8"), grid.astype("M8[s]"), grid.astype("M8[D]"),
        np.ma.array(grid, mask=grid > 2), np.ma.array(grid, mask=grid > 3), np.random.default_rng(1),
        np.array(["a" * 40], "T"), np.array(["b" * 40], "T"), np.random.default_rng(2), Plain(1), Plain(True),
        cycle(1), cycle(2), bytearray(b"a"), b"a", range(2), range(3), collections.OrderedDict(a=1), {"a": 1},
        collections.defaultdict(list, a=1), collections.deque([1]), collections.deque([2]), pathlib.Path("a"),
        datetime.date(2000, 1, 1), decimal.Decimal("1.0"), decimal.Decimal("1.00"), re.compile("a"), re.compile("b"),
        len, abs, np.sin, np.cos, np.mean, int, float, "a".upper, "b".upper, [[1], [2]], [[1, 2]], list[int], list[str],
    ]  # fmt: skip


def test_values_have_stable_and_distinct_hashes():
    digests = list(map(digest, different_values()))
    assert digests == list(map(digest, different_values()))
    assert len(set(digests)) == len(digests)


@pytest.mark.heavy
def test_tables_count_by_content():
    pd = pytest.importorskip("pandas")

    def tables():
        table = pd.DataFrame({"a": [1, 2], "b": ["x", "y"], "c": pd.Categorical(["u", "v"])})
        changed = [table.assign(a=[1.0, 2.0]), table.assign(b=["x", "z"]), table.assign(c=pd.Categorical(["v", "u"]))]
        return [table, *changed, table.set_index("b"), table.rename(columns={"a": "z"}), table[::-1], table.a, table.b]

    digests = list(map(digest, tables()))
    assert digests == list(map(digest, tables()))
    assert len(set(digests)) == len(digests)
    grown = pd.DataFrame({"a": [1, 2]})
    grown["b"] = [3, 4]
    assert digest(grown) == digest(pd.DataFrame({"a": [1, 2], "b": [3, 4]}))


def test_an_unstable_value_is_named():
    with pytest.raises(UnstableError, match="the global 'items' of task is or contains a generator"):
        code_digest("items = [(x for x in ())]\ndef task(): return items")
    deep = []
    for _ in range(5_000):
        deep = [deep]
    with pytest.raises(UnstableError, match="nested too deeply"):
        digest(deep)


def test_equal_calls_are_numbered_in_their_scope():
    def names(scope, *calls):
        return list(map(Scope(scope).name_call, calls))

    first, other, second = names(b"s", b"f", b"g", b"f")
    assert len({first, other, second, *names(b"t", b"f")}) == 4
    assert names(b"s", b"g", b"f", b"f") == [other, first, second]


@pytest.mark.heavy
def test_arrow_columns_count_by_content_and_not_by_layout():
    pa = pytest.importorskip("pyarrow")
    columns = [
        ([1, 2, 3], None), ([1, 2, 4], None), ([1, 2, 3], pa.int32()), ([1, None, 3], None), ([1, 0, 3], None),
        ([True, False, None], None), ([True, False, False], None), (["ab", "", "c"], None), (["a", "b", "c"], None),
        (["ab", None, "c"], None), (["", "", ""], pa.large_string()), ([[1], [], [2, 3]], None),
        ([[1, 2], [], [3]], None), ([[1, 2], [3, 4], [5, 6]], pa.list_(pa.int8(), 2)), ([None] * 3, None),
        ([[1, 2], [3, 4], [5, 7]], pa.list_(pa.int8(), 2)), ([{"a": 1}, None, {"a": 2}], None),
        ([{"a": 1}, None, {"a": 3}], None), ([[("k", 1)], [], []], pa.map_(pa.string(), pa.int8())),
        ([[("k", 2)], [], []], pa.map_(pa.string(), pa.int8())), ([1, 2, 3], pa.timestamp("s", "UTC")),
        ([1, 2, 3], pa.timestamp("s")), ([decimal.Decimal(1)] * 3, None),
    ]  # fmt: skip
    digests = []
    for values, kind in columns:
        whole = pa.array(values, kind)
        padded = pa.array(values * 5, kind)
        digests.append(digest(pa.table({"x": whole})))
        assert digest(pa.table({"x": pa.chunked_array([padded[9:10], padded[:0], padded[4:6]])})) == digests[-1], values
    encoded = [pa.array(list(text)).dictionary_encode() for text in ("aba", "abb", "cbc")]
    digests += map(digest, [*encoded, pa.table({"y": [1, 2, 3]}), pa.table({"x": [1, 2, 3]}, metadata={"a": "b"})])
    assert len(set(digests)) == len(digests)


def test_the_attributes_of_an_array_change_its_hash():
    variables = {"__name__": "__main__", "np": np}
    exec("class Measured(np.ndarray): pass", variables)
    bare, metres, miles = (np.zeros(2).view(variables["Measured"]) for _ in range(3))
    metres.unit, miles.unit = "m", "mi"
    assert len({digest(bare), digest(metres), digest(miles)}) == 3
