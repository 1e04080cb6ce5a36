"""Calls have equal digests if their arguments are equal, and only then."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import itertools
from collections import namedtuple
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa

from ftray.features.durable.caller.call_digests import digest_of_call

Debit = dataclasses.make_dataclass("Debit", ["cents"], frozen=True)
Credit = dataclasses.make_dataclass("Credit", ["cents"], frozen=True)
Side = enum.IntEnum("Side", ["BUY"])
Level = enum.IntEnum("Level", ["LOW"])
Point = namedtuple("Point", "x")


def values(order):
    """Different values. `order` is 1 or -1, and changes only how they are built."""
    cycle = [Debit(1)]
    cycle.append(cycle)
    shared = Debit(2)
    return [
        *(1, True, 1.0, "1", b"1", Decimal(1), Side.BUY, Level.LOW, [1], Point(1), datetime.date(2020, 1, 1)),
        *("2020-01-01", Debit(1), Credit(1), Debit(2), {"cents": 1}, Debit, Credit, cycle),
        *([Debit(5), Credit(7)], [Credit(5), Debit(7)], [shared, shared if order == 1 else Debit(2)]),
        *(np.zeros(4), np.ones(4), np.zeros(4, int), np.zeros((2, 2))),
        dict([("a", Debit(1)), ("b", Credit(1))][::order]),
        dict([("a", Credit(1)), ("b", Debit(1))][::order]),
        dict([(1, "a"), (2, "b")][::order]),
        set([0, 8, 16][::order]),
        set([Debit(1), Credit(1)][::order]),
        *of_libraries(order),
    ]


def padded(filler, dtype, value):
    """Returns an array whose unused bytes are `filler`."""
    array = np.frombuffer(bytearray([filler]) * 64, dtype)
    for name in dtype.names:
        array[name] = value
    return array


def of_libraries(order):
    """Different values. `order` changes only their padding, hidden data and chunks."""
    aligned = np.dtype([("phase", "i1"), ("time", "f8")], align=True)
    found = []
    for number in (1, 2):
        texts = ["a", "b", str(number)]
        table = pa.table({"text": pa.chunked_array([texts[:order], texts[order:]])})
        masked = np.ma.array([number, order], mask=[False, True])
        nullable = pd.arrays.IntegerArray(masked.data, masked.mask)
        found += padded(2 + order, aligned, number), {1: padded(2 + order, aligned, number)}, masked
        found += table, table.to_pandas(), pd.DataFrame({"count": nullable})
    return found


def digests(value):
    return digest_of_call("m", (value,), {}), digest_of_call("m", (), {"x": [value]})


def test_different_arguments_have_different_digests():
    for first, second in itertools.combinations(values(1), 2):
        assert not set(digests(first)) & set(digests(second)), (first, second)


def test_equal_arguments_have_equal_digests():
    for first, second in zip(values(1), values(-1), strict=True):
        assert digests(first) == digests(second), first
