"""The rules of idempotency keys that hold on a cluster and in local mode alike."""

from __future__ import annotations

import asyncio
import pickle

import pytest

import ftray
from ftray.exceptions import IdempotencyKeyError, SerializationError

LARGE = 300_000


class Till:
    def __init__(self):
        self.entries = []

    def add(self, entry):
        self.entries.append((x for x in ()) if entry == "unpicklable" else entry)
        return len(self.entries)

    def pair(self):
        return self.add("pair"), bytes(LARGE)

    def boxed(self):
        return [ftray.put(self.add("boxed"))]

    def stream(self):
        yield self.add("stream")
        yield "last"

    def fail_below(self, count):
        if self.add("failure") < count:
            raise KeyError(len(self.entries))
        return "passed"

    @ftray.method(read_only=True)
    def read(self):
        return self.entries


class AsyncTill(Till):
    async def add_slowly(self, entry):
        await asyncio.sleep(0.01)
        return self.add(entry)


def get(refs):
    return ftray.get(refs, timeout=50)


def keyed(method, key, *args, **options):
    return method.options(idempotency_key=key, **options).remote(*args)


def till(cls=Till, **options):
    return ftray.remote(durable=True, max_concurrency=1, **options)(cls).remote()


def check_replies(actor, interrupt):
    """Each kind of reply is repeated, also after `interrupt()`."""
    for turn in range(3):
        assert get([keyed(actor.add, "a", turn), keyed(actor.add, "a", "other")]) == [1, 1]
        assert get(keyed(actor.read, "read")) == [0]
        assert get(keyed(actor.pair, "é" * 1000, num_returns=2)) == [2, bytes(LARGE)]
        assert get(get(keyed(actor.boxed, "boxed"))) == [3]
        assert get(list(keyed(actor.stream, "stream"))) == [4, "last"]
        with pytest.raises(KeyError, match="5"):
            get(keyed(actor.fail_below, "failure", 99, retry_exceptions=[OSError] if turn else False))
        if turn < 2:
            interrupt()
    assert get(actor.read.remote()) == [0, "pair", "boxed", "stream", "failure"]


def check_misuse():
    actor = till()
    get(keyed(actor.add, "a", 1))
    with pytest.raises(IdempotencyKeyError, match="'a' was first used for a call of add, so"):
        get(keyed(actor.boxed, "a"))
    with pytest.raises(IdempotencyKeyError, match="another num_returns"):
        get(keyed(actor.add, "a", 1, num_returns=2))
    for key, text in [(17, "a string"), (b"a", "a string"), ("", "1 to"), ("x" * 1001, "1,000"), ("\ud800", "UTF-8")]:
        with pytest.raises((TypeError, ValueError), match=text):
            keyed(actor.add, key, 2)
    with pytest.raises(ValueError, match="Till is not durable"):
        keyed(ftray.remote(Till).remote().add, "a", 1)
    for options in (ftray.remote(abs).options, ftray.remote(Till).options, ftray.method):
        with pytest.raises(TypeError, match="one call of a durable actor"):
            options(idempotency_key="a")
    assert get([keyed(actor.add, "a", 3), actor.read.remote()]) == [1, [1]]


class Unloadable:
    def __reduce__(self):
        return pickle.loads, (b"damaged",)


def check_a_call_without_effect_leaves_its_key_free():
    actor = till()
    *failed, good = (keyed(actor.add, "a", entry) for entry in ("unpicklable", Unloadable(), "good"))
    for ref in failed:
        with pytest.raises(SerializationError):
            get(ref)
    assert get([good, actor.read.remote()]) == [1, ["good"]]


def check_retry_exceptions_runs_the_method_again():
    actor = till()
    for _ in range(2):
        assert get(keyed(actor.fail_below, "a", 3, retry_exceptions=True)) == "passed"
    assert len(get(actor.read.remote())) == 3


def check_any_call_may_retry_the_stored_error():
    actor = till()
    with pytest.raises(KeyError):
        get(keyed(actor.fail_below, "a", 3))
    ftray.kill(actor, no_restart=False)
    with pytest.raises(IdempotencyKeyError):
        get(keyed(actor.add, "a", 1, retry_exceptions=True))
    options = {"retry_exceptions": [LookupError], "retry_delay_s": 0.01}
    assert get([keyed(actor.fail_below, "a", count, **options) for count in (3, ftray.put(3), 3)]) == ["passed"] * 3
    assert get([keyed(actor.fail_below, "a", 99), actor.read.remote()]) == ["passed", ["failure"] * 3]


def check_the_oldest_keys_are_forgotten():
    actor = till(max_idempotency_keys=2)
    assert [get(keyed(actor.add, key, key)) for key in "abacbab"] == [1, 2, 1, 3, 2, 4, 5]


def check_a_method_keeps_its_key():
    method = till().add.options(idempotency_key="a")
    call = ftray.remote(num_cpus=0)(lambda passed: get(passed.remote("task")))
    refs = [call.remote(method), method.options(name="named").remote(ftray.put("put")), method.bind("graph").execute()]
    assert get(refs) == [1, 1, 1]


def check_async_actor():
    actor = till(AsyncTill)
    check_replies(actor, lambda: None)
    assert get([keyed(actor.add_slowly, "slow", number) for number in range(3)]) == [6, 6, 6]


def check_restarts():
    actor = till()
    check_replies(actor, lambda: ftray.kill(actor, no_restart=False))


CHECKS = [
    check_restarts,
    check_misuse,
    check_a_call_without_effect_leaves_its_key_free,
    check_retry_exceptions_runs_the_method_again,
    check_any_call_may_retry_the_stored_error,
    check_the_oldest_keys_are_forgotten,
    check_a_method_keeps_its_key,
    check_async_actor,
]
