"""Which changes a `Watch` notices."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from ftray.api.calls import contents
from ftray.api.calls.contents import BUDGET_S, CHANGES_MAX, TIME_SHARE
from ftray.api.calls.redefinitions import Watch
from ftray.base.serialization.codec import dump_inband

IMPORTS = "import argparse, collections, dataclasses, enum, functools, types, ftray, numpy as np\n"
READS_X = "\ndef f(): return x"
FRAME = "import pandas\nx = pandas.DataFrame({'a': range(99)})"
MODEL = "from sklearn.linear_model import Ridge\nx = Ridge()"
VARYING = "class C:\n def __getstate__(self): return np.random.random()"
NOTICED = {
    "global": ("x = 1" + READS_X, "x = 2"),
    "equal value of another type": ("x = 1" + READS_X, "x = True"),
    "deleted global": ("x = 1" + READS_X, "del x"),
    "global that is defined late": (READS_X, "x = 1"),
    "inner function": ("x = 1\ndef f(): return [x for _ in 'a']", "x = 2"),
    "helper": ("def x(): pass" + READS_X, "def x(): return 1"),
    "global of a helper": ("y = 1\ndef x(): return y" + READS_X, "y = 2"),
    "cached helper": ("y = 1\n@functools.cache\ndef x(): return y" + READS_X, "y = 2"),
    "helper in a dict": ("y = 1\nx = {'a': lambda: y}" + READS_X, "y = 2"),
    "partial": ("y = [1]\nx = functools.partial(len, y)" + READS_X, "y.append(2)"),
    "remote function": ("y = 1\nx = ftray.remote(lambda: y)" + READS_X, "y = 2"),
    "remote class": ("y = 1\n@ftray.remote\nclass x:\n def m(self): return y" + READS_X, "y = 2"),
    "method of an instance": ("y = 1\nclass C:\n def m(self): return y\nx = C()" + READS_X, "y = 2"),
    "closure": ("def main():\n x = 1\n yield lambda: x\n x = 2\n yield\nrun = main()\nf = next(run)", "next(run)"),
    "default": ("y = []\ndef f(x=y): pass", "y.append(1)"),
    "class attribute": ("class x: rate = 1" + READS_X, "x.rate = 2"),
    "new class attribute": ("class x: pass" + READS_X, "x.rate = 2"),
    "attribute of a base": ("class B: rate = 1\nclass x(B): pass" + READS_X, "B.rate = 2"),
    "parsed argument": ("x = argparse.Namespace(lr=1)" + READS_X, "x.lr = 2"),
    "namespace": ("x = types.SimpleNamespace()" + READS_X, "x.lr = 2"),
    "slot": ("@dataclasses.dataclass(slots=True)\nclass C: lr: int\nx = C(1)" + READS_X, "x.lr = 2"),
    "item": ("x = {'rate': 1}" + READS_X, "x['rate'] = 1.0"),
    "nested item": ("x = {'a': ([1],)}" + READS_X, "x['a'][0][0] = 2"),
    "defaultdict": ("x = collections.defaultdict(int)" + READS_X, "x['a'] += 1"),
    "attribute of a list": ("class C(list): pass\nx = C()\nx.rate = 1" + READS_X, "x.rate = 2"),
    "attribute of a dict": ("class C(dict): pass\nx = C()" + READS_X, "x.rate = 2"),
    "chain of dicts": ("x = collections.ChainMap({}, {'a': 1})" + READS_X, "x['a'] = 2"),
    "order of a dict": ("x = collections.OrderedDict(a=1, b=2)" + READS_X, "x.move_to_end('a')"),
    "named item of a large dict": ("x = dict.fromkeys(range(9999))\ndef f(): return x[5000]", "x[5000] = 1"),
    "attribute behind a method": ("class C:\n def m(s): return s.a\nx = C()\ndef f(): return x.m()", "x.a = 1"),
    "list": ("x = [1, 2]" + READS_X, "x.reverse()"),
    "set": ("x = {1}" + READS_X, "x.add(2)"),
    "length of a large list": ("x = list(range(9999))" + READS_X, "x.append(1)"),
    "order of a large list": ("x = list(range(9999))" + READS_X, "x.reverse()"),
    "one item of a small array": ("x = np.zeros(2000)" + READS_X, "x[1] = 1"),
    "all of a large array": ("x = np.zeros((999, 999)).T" + READS_X, "x += 1"),
    "one item of a large array": ("x = np.zeros((999, 999))" + READS_X, "x[1, 1] = 1"),
    "one item of a large list": ("x = list(range(9999))" + READS_X, "x[1] = 0"),
    "one item of a large dict": ("x = dict.fromkeys(range(9999))" + READS_X, "x[5000] = 1"),
    "list in a large tuple": ("x = tuple([] for _ in range(9999))" + READS_X, "x[5000].append(1)"),
    "last of many short lists": ("x = [[0] * 99 for _ in range(99)]" + READS_X, "x[98][98] = 1"),
    "item of an array of objects": ("x = np.empty(1, object)\nx[0] = []" + READS_X, "x[0].append(1)"),
    "bytearray": ("x = bytearray(99999)" + READS_X, "x[1] = 1"),
    "column of a frame": (FRAME + READS_X, "x['b'] = 1"),
    "cell of a frame": (FRAME + READS_X, "x.loc[5, 'a'] = 0"),
    "frame in a dict": (FRAME + "\nx = {'train': x}" + READS_X, "del x['train']['a']"),
    "parameter of a model": (MODEL + READS_X, "x.set_params(alpha=2)"),
    "fit of a model": (MODEL + READS_X, "x.fit([[0], [1]], [0, 1])"),
}
IGNORED = {
    "item that is not named": ("x = {'a': 1, 'b': []}\ndef f(): return x['a']", "x['b'].append(1); x['c'] = 1"),
    "attribute that is not named": ("x = argparse.Namespace(a=1, b=1)\ndef f(): return x.a", "x.b = 2"),
    "another global": ("x = y = 1" + READS_X, "y = 2"),
    "global with the name of an attribute": ("x = y = 1\ndef f(): return x.y", "y = 2"),
    "global with the name of a parameter": ("x = 1\ndef f(x): return x", "x = 2"),
    "container that contains itself": ("x = []\nx.append(x)" + READS_X, "x[0] = x"),
    "not a number": ("x = np.array([np.nan])" + READS_X, ""),
    "pickling": ("class C: pass\nclass E(enum.Enum): A = 1\nx = C(), E.A" + READS_X, "dump_inband(f)"),
    "pickling of a frame": (FRAME + READS_X, "dump_inband(f); x.describe()"),
    "object that can no longer be pickled": (MODEL + READS_X, "import threading; x.lock = threading.Lock()"),
    "object whose pickles vary": (VARYING + "\nx = [C()] * 999" + READS_X, ""),
}


def script(source: str) -> dict[str, Any]:
    scope = {"__name__": "__main__", "dump_inband": dump_inband}
    exec(IMPORTS + source, scope)
    return scope


@pytest.mark.parametrize("case", [*NOTICED, *IGNORED])
def test_a_watch_ends_exactly_if_what_the_function_reads_changes(case: str) -> None:
    source, change = (NOTICED | IGNORED)[case]
    scope = script(source)
    watch = Watch(scope["f"])
    assert watch.is_current()
    exec(change, scope)
    assert watch.is_current() == (case in IGNORED)


def test_a_function_that_reads_nothing_or_is_imported_has_an_empty_watch() -> None:
    assert Watch(script("def f(x): return x")["f"]).is_empty()
    assert Watch(dump_inband).is_empty()


def test_a_list_that_keeps_growing_is_given_up_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    scope = script("x = list(range(1000))" + READS_X)
    watch = Watch(scope["f"])
    changes = 0
    for number in range(3 * CHANGES_MAX):
        scope["x"].append(number)
        if not watch.is_current():
            changes += 1
            watch = Watch(scope["f"], watch)
    assert changes == CHANGES_MAX
    assert ["uses x, a large value" in each for each in caplog.messages] == [True]
    scope["x"] = []
    assert not watch.is_current()


def changes_seen(source: str, change: str) -> int:
    scope = script(source + READS_X)
    watch = Watch(scope["f"])
    seen = 0
    for scope["n"] in range(1, 2 * CHANGES_MAX + 1):
        exec(change, scope)
        if not watch.is_current():
            seen += 1
            watch = Watch(scope["f"], watch)
    return seen


def test_only_a_large_value_that_each_call_would_hash_and_send_is_given_up(caplog: pytest.LogCaptureFixture) -> None:
    assert changes_seen(FRAME, "x.loc[5, 'a'] = -n") == 2 * CHANGES_MAX
    assert changes_seen("x = [np.zeros(99999), np.zeros(99999)]", "x[1] += 1") == 2 * CHANGES_MAX
    assert not caplog.messages
    assert changes_seen("x = np.zeros(99999)", "x[1] = n") == CHANGES_MAX
    assert ["uses x, a large value" in each for each in caplog.messages] == [True]


def test_a_change_of_contents_is_kept_beside_that_of_another_variable() -> None:
    scope = script(FRAME + "\ny = 1\ndef f(): return x, y")
    watch = Watch(scope["f"])
    exec("y = 2; x['b'] = 1", scope)
    assert not watch.is_current()
    assert Watch(scope["f"], watch).is_current()
    assert [each.name for each in watch.variables.values() if not each.is_current()] == ["x", "y"]


@pytest.mark.parametrize("change", ["x['c'] = x['c'] + 1", "x.loc[x['c'] > 1, 'b'] = 0", "x.columns = ['a', 'b']"])
def test_a_line_without_time_for_a_large_frame_sees_a_changed_column(monkeypatch: pytest.MonkeyPatch, change) -> None:
    clock = SimpleNamespace(now_s=0.0)
    differs = contents._differs

    def slowly(value: Any, digest: Any, only_samples: bool) -> bool:
        clock.now_s += 0 if only_samples else BUDGET_S * 2
        return differs(value, digest, only_samples)

    monkeypatch.setattr(contents, "_differs", slowly)
    monkeypatch.setattr(contents, "system", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(contents, "call_site", lambda: "one line")
    numbers = "np.random.default_rng(0).normal(size=(65536, 2))"
    scope = script(f"import pandas\nx = pandas.DataFrame({numbers}, columns=['a', 'b'], copy=False)" + READS_X)
    scope["x"]["c"] = scope["x"].pop("a")  # The remaining column is now a view with gaps.
    watch = Watch(scope["f"])
    assert all(watch.is_current() for _ in range(5))
    exec(change, scope)
    assert not watch.is_current()


def test_only_a_line_that_has_spent_its_budget_compares_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now_s=0.0, comparisons=0)
    runtime = SimpleNamespace(waits=0)
    differs = contents._differs

    def slowly(*args: Any) -> bool:
        clock.now_s += BUDGET_S / 10
        clock.comparisons += 1
        return differs(*args)

    def call() -> bool:
        return watch.is_current()

    def spend_and_change() -> None:
        assert all(call() for _ in range(1000))
        scope["x"].iloc[0, 0] += 1
        assert call()

    monkeypatch.setattr(contents, "_differs", slowly)
    monkeypatch.setattr(contents, "system", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(contents, "process", SimpleNamespace(core=SimpleNamespace(runtime=runtime)))
    scope = script(FRAME + READS_X)
    watch = Watch(scope["f"])
    spend_and_change()
    assert clock.comparisons < 30
    assert not watch.is_current(), "another line"
    watch = Watch(scope["f"], watch)
    spend_and_change()
    runtime.waits += 1
    assert not call(), "after a wait"
    watch = Watch(scope["f"], watch)
    spend_and_change()
    clock.now_s += BUDGET_S / 10 / TIME_SHARE
    assert not call(), "after a pause"
