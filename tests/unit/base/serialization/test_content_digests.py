"""Samples of values that are too large to be read whole."""

from __future__ import annotations

import pickle
from collections import OrderedDict

import pytest

from ftray.base.serialization.content_digests import digest_of

WORK_MAX = 400


def sample(value: object) -> bytes:
    digest, work = digest_of(value, id, WORK_MAX, is_sample=True)
    assert digest is not None and work <= WORK_MAX
    return digest


def test_a_sample_sees_the_length_and_the_start_of_each_part() -> None:
    value = {"rows": {key: [0] * 20 for key in range(10_000)}, "text": bytearray(1 << 20), "last": OrderedDict(a=[0])}
    samples = [sample(value)]
    for part, key in ((value["rows"][0], 0), (value["rows"], -1), (value["text"], 0), (value["last"]["a"], 0)):
        part[key] = 1
        samples.append(sample(value))
    assert len(set(samples)) == len(samples)


def test_a_sample_covers_the_whole_length_of_an_array() -> None:
    array = pytest.importorskip("numpy").zeros((1_000, 1_000))
    before = sample(array)
    array[-1] = 1
    assert sample(array) != before


def test_a_sample_stays_the_same_while_the_value_does() -> None:
    doubling: list = ["é" * 5_000 + str(number) for number in range(20)]
    for _ in range(60):
        doubling = [doubling, doubling, object(), float("nan")]
    for value in (doubling, ["é" * 2_000 + str(number) for number in range(40)]):
        before = sample(value)
        pickle.dumps(value)  # It makes strings larger, since they then keep their UTF-8.
        assert sample(value) == before
