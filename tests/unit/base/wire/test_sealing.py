"""Sealed messages arrive whole however they are cut, and any change is noticed."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.sealing import RECORD_BYTES, Opener, RequestHead, Sealer, SealError

TOKEN = "ab" * 32
SALT = b"s" * 32
HEAD = RequestHead("POST", "/api/jobs/?x=1", 3, 1.5)


def sealed(*parts, request_salt=b""):
    sealer = Sealer(TOKEN, SALT, request_salt)
    return [sealer.begin(HEAD), *map(sealer.seal, parts), sealer.end()]


@given(st.lists(st.sampled_from([0, 1, 100, RECORD_BYTES, RECORD_BYTES + 1]), max_size=4), st.integers(30, 100_000))
def test_a_message_arrives_in_pieces_of_any_size(sizes, piece_bytes):
    parts = [bytes([number]) * size for number, size in enumerate(sizes)]
    data = b"".join(sealed(*parts))
    opener = Opener(["cd" * 32, TOKEN])
    body = b"".join(opener.feed(data[at : at + piece_bytes]) for at in range(0, len(data), piece_bytes))
    assert (body, opener.is_complete, opener.token) == (b"".join(parts), True, TOKEN)
    assert msgspec.msgpack.decode(opener.head, type=RequestHead) == HEAD


def is_accepted(data, request_salt=b"", token=TOKEN):
    opener = Opener([token], request_salt)
    try:
        opener.feed(data)
    except SealError:
        return False
    return opener.is_complete


def test_no_changed_or_shortened_message_is_accepted():
    data = b"".join(sealed(b"one", b"two"))
    assert is_accepted(data)
    for at in range(len(data)):
        assert not is_accepted(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        assert not is_accepted(data[:at])


@pytest.mark.parametrize("order", [(0, 2, 1, 3), (0, 1, 3), (0, 1, 1, 2, 3), (0, 1, 2, 3, 3)])
def test_records_cannot_be_moved_dropped_or_repeated(order):
    records = sealed(b"one", b"two")
    assert not is_accepted(b"".join(records[index] for index in order))


def test_a_response_fits_only_its_request_and_its_token():
    data = b"".join(sealed(b"one", request_salt=b"r" * 32))
    assert is_accepted(data, b"r" * 32)
    assert not is_accepted(data, b"q" * 32)
    assert not is_accepted(data)
    assert not is_accepted(data, b"r" * 32, "cd" * 32)
