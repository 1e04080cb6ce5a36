"""Arguments that do not fit are found where the call is made, whoever has told of the signature."""

from __future__ import annotations

import functools
import inspect
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.api.calls.actor_facts import ClassFacts, HandleFacts, MethodFacts
from ftray.api.calls.signatures import Arity, arity_from, signature_of, text_of


def plain(a: Any, b: Any = 1) -> None: ...
def any_number(*a: Any, **k: Any) -> None: ...
def named(a: Any, *, b: Any) -> None: ...
def positional(a: Any, /, b: Any) -> None: ...


CALLS = [
    (plain, (1,), {}, True),
    (plain, (1, 2), {}, True),
    (plain, (), {}, False),
    (plain, (1, 2, 3), {}, False),
    (plain, (1,), {"b": 2}, True),
    (plain, (1,), {"c": 2}, False),
    (plain, (1, 2), {"b": 2}, False),
    (any_number, (1, 2, 3), {"x": 1}, True),
    (named, (1,), {}, False),
    (named, (1,), {"b": 1}, True),
    (positional, (1, 2), {}, True),
    (positional, (), {"a": 1, "b": 2}, False),
    (max, (1, 2, 3), {}, True),
]


def judge(arity: Arity, args: Any, kwargs: Any, fits: bool) -> None:
    surely = not kwargs and arity.low <= len(args) <= arity.high
    if fits:
        arity.check("f", args, kwargs)
        arity.check("f", args, kwargs)
    else:
        assert not surely
        with pytest.raises(TypeError, match=r"^f\("):
            arity.check("f", args, kwargs)


@pytest.mark.parametrize(("function", "args", "kwargs", "fits"), CALLS)
def test_it_judges_as_python_does(function: Any, args: Any, kwargs: Any, fits: bool) -> None:
    judge(Arity(signature_of(function)), args, kwargs, fits)
    judge(arity_from(text_of(signature_of(function))), args, kwargs, fits)


def test_what_has_fitted_says_nothing_of_other_calls() -> None:
    arity = Arity(signature_of(any_number))
    for i in range(200):
        arity.check("f", (), {f"k{i}": 1})
    arity = Arity(signature_of(named))
    arity.check("f", (1,), {"b": 1})
    for args, kwargs in (((), {"b": 1}), ((1,), {"a": 1}), ((1,), {"b": 1, "a": 1})):
        judge(arity, args, kwargs, False)


def test_what_is_called_decides() -> None:
    def with_session(function: Any) -> Any:
        @functools.wraps(function)
        def wrapper(*args: Any) -> Any:
            return function("session", *args)

        return wrapper

    for function in (with_session(positional), any_number):
        function.__signature__ = inspect.signature(positional)
        arity = Arity(signature_of(function))
        assert arity.low <= 1 <= arity.high
        arity.check("f", (1,), {})
        del function.__signature__
    with pytest.raises(TypeError, match=r"^f\(\*args"):
        Arity(signature_of(with_session(positional))).check("f", (1,), {"c": 1})


def test_of_a_class_the_constructor_counts() -> None:
    class Counter:
        def __init__(self, start: int) -> None: ...

    for signature in (None, inspect.signature(any_number)):
        if signature is not None:
            Counter.__signature__ = signature  # type: ignore[attr-defined]
        arity = Arity(signature_of(Counter))
        assert (arity.low, arity.high) == (1, 1)
        with pytest.raises(TypeError, match=r"Counter\(start: 'int'\)"):
            arity.check("Counter", (), {})


KINDS = inspect._ParameterKind


@given(st.lists(st.tuples(st.sampled_from(KINDS), st.booleans()), max_size=7))
def test_signatures_travel_as_text(drawn: list[tuple[Any, bool]]) -> None:
    parameters: list[inspect.Parameter] = []
    for i, (kind, has_default) in enumerate(sorted(drawn)):
        several = kind in (KINDS.VAR_POSITIONAL, KINDS.VAR_KEYWORD)
        before = parameters[-1] if parameters else None
        if several and before is not None and before.kind is kind:
            continue
        owed = kind <= KINDS.POSITIONAL_OR_KEYWORD and before is not None and before.default is not before.empty
        default = (i, "=, *") if not several and (has_default or owed) else inspect.Parameter.empty
        parameters.append(inspect.Parameter(f"p{i}", kind, default=default))
    signature = inspect.Signature(parameters)
    arity = arity_from(text_of(signature))
    assert (arity.low, arity.high) == (Arity(signature).low, Arity(signature).high)
    again = arity.signature
    assert again is not None
    assert [(each.name, each.kind) for each in again.parameters.values()] == [(p.name, p.kind) for p in parameters]
    assert text_of(again) == text_of(signature)


@pytest.mark.parametrize("text", ["", "(", "nonsense", "(a, a)", "(a b)", "(b=..., a)", "(**k, a)"])
def test_text_that_makes_no_sense_lets_calls_pass(text: str) -> None:
    arity = arity_from(text)
    assert arity.low == 0
    assert arity.high > 1000
    arity.check("f", (1, 2), {"anything": 3})


def test_methods_say_what_their_callers_pass() -> None:
    class Own:
        def __call__(self, x: Any) -> None: ...

    class Many(dict[str, int]):
        def plain(self, a: Any, b: Any = 1) -> None: ...
        def starred(*args: Any) -> None: ...
        @staticmethod
        def static(a: Any) -> None: ...
        @classmethod
        def of_class(cls, a: Any) -> None: ...

        @functools.lru_cache  # noqa: B019
        def cached(self, a: Any) -> None: ...

        partial = functools.partialmethod(plain, 1)
        own = Own()
        Nested = Own

    methods = ClassFacts(Many).methods
    wanted = {
        "plain": "(a, b=...)", "starred": "(*args)", "static": "(a)", "of_class": "(a)", "cached": "", "partial": "",
        "own": "(x)", "Nested": "()", "get": "(key, default=..., /)", "update": "",
    }  # fmt: skip
    assert {name: methods[name].takes for name in wanted} == wanted


def test_facts_of_an_older_release_are_read_and_not_checked() -> None:
    old = msgspec.msgpack.encode(["Sums", {"add": [1, "", None, False, "", None]}, 2, -1, [], False])
    facts = msgspec.msgpack.decode(old, type=HandleFacts)
    assert facts == HandleFacts("Sums", {"add": MethodFacts()}, max_task_retries=2)
    arity = arity_from(facts.methods["add"].takes)
    assert arity.low <= 0 < 1000 <= arity.high
    arity.check("add", (1, 2), {"anything": 3})
