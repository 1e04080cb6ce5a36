"""Memory that a durable actor's state shares is shared again after a restart."""

from __future__ import annotations

import array
import base64
import os
import threading
import types

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.lib.stride_tricks import sliding_window_view

from ftray.base.serialization.codec import deserialize, serialize
from ftray.exceptions import SerializationError
from ftray.features.durable.pickling.actor_state import StateCodec

MARK = object()


class State:
    def __init__(self, **attributes):
        vars(self).update(attributes)


def restarted(bytes_max=1 << 20, **attributes):
    """After two restarts, since loaded arrays have other bases than the constructor's."""
    state = State(**attributes)
    for _ in range(2):
        state = StateCodec(State, bytes_max).load(StateCodec(State, bytes_max).dump(state)[0])
    return state


class Tagged(np.ndarray):
    pass


def read_only(value):
    view = value.view()
    view.flags.writeable = False
    return view


STEPS = {
    "tail": lambda a: a[1:],
    "head": lambda a: a[:2],
    "reversed": lambda a: a[::-1],
    "every third": lambda a: a[..., ::3],
    "column": lambda a: a[..., :1],
    "transposed": lambda a: a.T,
    "flat": lambda a: a.reshape(-1),
    "bytes": lambda a: a.view("u1") if a.flags.c_contiguous else a,
    "dates": lambda a: a.view("M8[s]") if a.itemsize == 8 else a,
    "field": lambda a: a.view([("x", "i4"), ("y", ">i4")])["y"] if a.itemsize == 8 else a,
    "broadcast": lambda a: np.broadcast_to(a, (2, *a.shape)),
    "windows": lambda a: sliding_window_view(a, min(2, len(a)), axis=0),
    "read-only": read_only,
    "subclass": lambda a: a.view(Tagged),
    "copy": lambda a: a.copy(),
}


@settings(max_examples=60)
@given(
    st.lists(st.lists(st.sampled_from(sorted(STEPS)), max_size=3), min_size=1, max_size=4),
    st.sampled_from(["array", "bytearray", "kept bytearray"]),
)
def test_writes_have_the_same_effect_with_and_without_a_restart(recipes, memory):
    buffer = bytearray(np.arange(48).tobytes())
    base = (np.arange(48) if memory == "array" else np.frombuffer(buffer, "i8")).reshape(6, 8)
    views = []
    for recipe in recipes:
        views.append(base)
        for step in recipe:
            views[-1] = STEPS[step](views[-1])
    kept = buffer if memory == "kept bytearray" else None
    del buffer
    loaded = restarted(views=views, kept=kept)

    def seen(views, kept):
        return [(type(x), x.shape, x.dtype, x.flags.writeable, x.tobytes()) for x in views], kept

    assert seen(loaded.views, loaded.kept) == seen(views, kept)
    for number, pair in enumerate(zip(views, loaded.views, strict=True)):
        for view in pair:
            if view.flags.writeable:
                view[...] = 100 + number
        assert seen(loaded.views, loaded.kept) == seen(views, kept)


def test_a_base_that_is_not_in_the_state_is_not_saved():
    huge = np.zeros((2_000, 2_000))
    loaded = restarted(50_000, row=huge[3], column=huge[:, 5], corner=huge[-2:, -2:])
    loaded.row[5] = 7
    assert loaded.column[3] == 7
    buffer = bytearray(1 << 20)
    loaded = restarted(1_000, one=np.frombuffer(buffer, "u1", 8), other=memoryview(buffer)[4:12])
    loaded.one[4] = 7
    assert loaded.other[0] == 7


def test_shared_memory_is_saved_once():
    flat = np.zeros(10_000)
    restarted(flat.nbytes + 1_000, first=flat[1:], flat=flat, wide=np.broadcast_to(flat, (50, 10_000)))


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("size", [16, 1 << 17])
@pytest.mark.parametrize("make", [bytearray, lambda size: array.array("B", bytes(size))])
def test_views_of_a_buffer_in_the_state_stay_views(make, size, order):
    buffer = make(size)
    parts = {"buffer": buffer, "array": np.frombuffer(buffer, "u1")[2:], "view": memoryview(buffer)[4:8].cast("H")}
    loaded = restarted(**dict(list(parts.items())[::order]))
    loaded.view[0] = 0x0707
    assert (loaded.buffer[4], loaded.array[2]) == (7, 7)
    with pytest.raises(BufferError):
        loaded.buffer.append(0)


@pytest.mark.parametrize("order", [1, -1])
def test_views_of_an_array_of_objects_stay_views(order):
    table = np.full((3, 3), None)
    loaded = restarted(**dict([("table", table), ("column", table[::-1, 1])][::order]))
    loaded.table[0, 1] = "x"
    assert list(loaded.column) == [None, None, "x"]


def test_subclasses_and_records_keep_their_memory_and_attributes():
    records = np.zeros(3, [("a", "f8"), ("b", "i2")])
    tagged = records["a"].view(Tagged)
    tagged.unit = "m"
    masked = np.ma.masked_array(records["a"], [True, False, False], fill_value=9.0)
    loaded = restarted(records=records.view(np.recarray), item=records[1], tagged=tagged, masked=masked, cut=masked[1:])
    loaded.records.a[1] = 5
    loaded.masked[2] = np.ma.masked
    assert (loaded.item["a"], loaded.tagged[1], loaded.tagged.unit) == (5, 5, "m")
    assert loaded.masked.filled().tolist() == [9, 5, 9] and loaded.cut.tolist() == [5, None]


def test_a_frozen_array_can_be_made_writable_again_and_a_stored_one_stays_read_only():
    frozen = np.zeros(3)
    stored = deserialize(serialize(np.arange(50_000.0)).to_bytes())
    frozen.flags.writeable = False
    loaded = restarted(frozen=frozen, stored=stored, part=stored[::2])
    assert not any(each.flags.writeable for each in vars(loaded).values())
    assert np.shares_memory(loaded.stored, loaded.part) and loaded.part[3] == 6
    loaded.frozen.flags.writeable = True


def test_frames_see_their_array_and_lazy_copies_stay_independent(caplog):
    values = np.zeros((4, 2))
    frame = pd.DataFrame({"n": [1, 2, 3], "o": pd.Series([[], (), {}], dtype=object), "m": pd.array([1, None, 3])})
    over = pd.DataFrame(values, copy=False)
    copies = [frame[:2], frame[1:], frame["n"], frame["o"], frame.copy(deep=False), frame.set_index("n", drop=False)]
    loaded = restarted(values=values, over=over, series=pd.Series(values[:, 1], copy=False), copies=copies, frame=frame)
    loaded.values[1, 1] = 5
    assert (loaded.over.iloc[1, 1], loaded.series[1]) == (5, 5)
    for each in (frame, loaded.frame):
        each.iloc[1] = [7, 7, 7]
    for each in (copies, loaded.copies):
        each[-1].iloc[0, 0] = 8
    assert all(one.equals(other) for one, other in zip([frame, *copies], [loaded.frame, *loaded.copies], strict=True))
    assert not caplog.messages


@pytest.mark.parametrize("size", [8, 1 << 18])
def test_a_map_is_opened_again(tmp_path, size):
    whole = np.lib.format.open_memmap(tmp_path / "data.npy", "w+", "f8", (size,))
    loaded = restarted(2_000, part=whole[4:], plain=np.asarray(whole)[::-1], whole=whole)
    loaded.part[0] = 3
    loaded.part.flush()
    assert (np.load(tmp_path / "data.npy")[4], loaded.whole[4], loaded.plain[-5]) == (3, 3, 3)
    assert (type(loaded.part), type(loaded.plain), loaded.part.filename) == (np.memmap, np.ndarray, whole.filename)


@pytest.mark.parametrize("size", [8, 1 << 18])
@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 8)], ids=["missing", "shorter"])
def test_a_writable_map_needs_its_file(tmp_path, size, damage):
    codec = StateCodec(State, 1 << 20)
    data, _ = codec.dump(State(whole=np.memmap(tmp_path / "data", "f8", "w+", shape=(size,))))
    damage(tmp_path / "data")
    with pytest.raises(OSError, match="cannot be mapped again"):
        codec.load(data)


def test_a_small_read_only_map_whose_file_is_gone_goes_on_as_a_copy(tmp_path):
    np.arange(8.0).tofile(tmp_path / "data")
    whole = np.memmap(tmp_path / "data", "f8", "r")
    codec = StateCodec(State, 1 << 20)
    data, _ = codec.dump(State(whole=whole, part=whole[4:]))
    (tmp_path / "data").unlink()
    loaded = codec.load(codec.dump(codec.load(data))[0])
    assert loaded.part.tolist() == [4, 5, 6, 7] and not loaded.whole.flags.writeable


def test_views_of_a_dict_follow_it():
    prices = {"a": 1}
    loaded = restarted(names=prices.keys(), public=types.MappingProxyType(prices), prices=prices)
    loaded.prices["b"] = 2
    assert (list(loaded.names), loaded.public["b"]) == (["a", "b"], 2)


def test_an_attribute_of_an_array_is_not_left_out_if_it_cannot_be_pickled():
    tagged = np.zeros(2).view(Tagged)
    tagged.guard = threading.Lock()
    with pytest.raises(SerializationError, match="cannot be pickled"):
        restarted(tagged=tagged)


def test_states_of_release_5f46064_load():
    codec = StateCodec(State, 1 << 20)
    numbers = b"\x02\x80\x05\x95\x0e\x00\x00\x00\x00\x00\x00\x00}\x94\x8c\x05count\x94K\x03s."
    assert vars(codec.load(numbers)) == {"count": 3}
    data = (
        "gAWVDgEAAAAAAACMH2Z0cmF5LnNlcmlhbGl6YXRpb24uYWN0b3Jfc3RhdGWUjAthY3Rvcl9jbGFzc5STlClSlCmBlH2UKIwFY291bnSUSwOM"
        "BGZsYXSUjBNudW1weS5fY29yZS5udW1lcmljlIwLX2Zyb21idWZmZXKUk5QolgMAAAAAAAAAAAEClIwFbnVtcHmUjAVkdHlwZZSTlIwCdTGU"
        "iYiHlFKUKEsDjAF8lE5OTkr/////Sv////9LAHSUYksDhZSMAUOUdJRSlIwEcGFydJRoCiiWAgAAAAAAAAABApRoEUsChZRoFXSUUpSMBG1h"
        "cmuUjAhidWlsdGluc5SMBm9iamVjdJSTlCmBlIwCbWWUaAR1Yi4="
    )
    loaded = codec.load(base64.b64decode(data))
    assert (loaded.flat.tolist(), loaded.part.tolist()) == ([0, 1, 2], [1, 2])
    assert type(loaded.mark) is object and loaded.me is loaded


class Tally:
    def __init__(self):
        count = 0

        def add():
            nonlocal count
            count += 1

        self.add = add
        self.read = lambda: count


def test_closures_keep_sharing_their_variable():
    codec = StateCodec(Tally, 1 << 20)
    loaded = codec.load(codec.dump(Tally())[0])
    loaded.add()
    assert loaded.read() == 1
