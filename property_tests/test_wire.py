"""The wire layer against arbitrary streams: cut anywhere, it says the same; fed anything, it never breaks.

The reactor tests run real sockets by hand (`tests/support/wire_hosts.py`).
"""

from __future__ import annotations

import os
import tempfile
import typing
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from types import UnionType
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.models.texts import ENCODABLE
from support.wire_hosts import CLUSTER, TOKEN, RawPeer, Recorder, make_reactor, settle

from ftray.base.wire.frames import FrameDecoder, encode_frame
from ftray.base.wire.handshake import CHALLENGE, PROOF_BYTES, ROLE_CLIENT, ClientHandshake, ServerHandshake
from ftray.base.wire.messages import ANY_MESSAGE, JobEnded, decode, encode
from ftray.base.wire.reactor import Reactor
from ftray.exceptions import AuthenticationError, ProtocolError, ProtocolVersionError

frames = st.lists(st.tuples(st.binary(max_size=40), st.binary(max_size=200)), max_size=12)


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    edges = sorted({cut % (len(data) + 1) for cut in cuts} | {0, len(data)})
    return [data[start:stop] for start, stop in pairwise(edges)]


# --- frames -----------------------------------------------------------------------------------------------------------


@given(frames, st.lists(st.integers(min_value=0), max_size=30))
def test_frames_cut_anywhere_come_out_whole(sent: list[tuple[bytes, bytes]], cuts: list[int]) -> None:
    stream = b"".join(encode_frame(header, len(payload)) + payload for header, payload in sent)
    decoder = FrameDecoder(1 << 20)
    got = [(header, bytes(payload)) for piece in pieces(stream, cuts) for header, payload in decoder.feed(piece)]
    assert got == sent
    assert decoder.pending_bytes == 0


@given(
    st.lists(st.integers(min_value=65_000, max_value=140_000), min_size=1, max_size=3),
    st.lists(st.integers(min_value=0), max_size=12),
)
def test_large_frames_cut_anywhere_come_out_whole(sizes: list[int], cuts: list[int]) -> None:
    sent = [(b"h%d" % i, (b"%d" % i) * size) for i, size in enumerate(sizes)]
    stream = b"".join(encode_frame(header, len(payload)) + payload for header, payload in sent)
    decoder = FrameDecoder(1 << 20)
    got = [(header, bytes(payload)) for piece in pieces(stream, cuts) for header, payload in decoder.feed(piece)]
    assert got == sent


@given(st.lists(st.binary(max_size=300), max_size=8))
def test_any_bytes_are_frames_or_a_protocol_error(chunks: list[bytes]) -> None:
    decoder = FrameDecoder(1 << 20)
    held = 0
    try:
        for chunk in chunks:
            held += len(chunk)
            for header, payload in decoder.feed(chunk):
                held -= 8 + len(header) + len(payload)
            assert 0 <= decoder.pending_bytes <= held  # nothing is kept that was handed out
    except ProtocolError:
        pass


# --- messages ---------------------------------------------------------------------------------------------------------


def values(kind: Any) -> st.SearchStrategy[Any]:
    """Values of a field's type."""
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin is typing.Annotated:
        number, limits = arguments
        if number is int:
            return st.integers(limits.ge, 2**64 - 1 if limits.le is None else limits.le)  # the limit of MessagePack
        return st.floats(limits.ge, limits.le, allow_nan=False)
    if origin is tuple:
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return st.lists(values(arguments[0]), max_size=3).map(tuple)
        return st.tuples(*map(values, arguments))
    if origin is list:
        return st.lists(values(arguments[0]), max_size=3)
    if origin is dict:
        return st.dictionaries(values(arguments[0]), values(arguments[1]), max_size=3)
    if origin in (UnionType, typing.Union):
        return st.one_of(*map(values, arguments))
    if kind is type(None):
        return st.none()
    if kind is Any:
        return st.one_of(st.none(), st.booleans(), st.integers(-(2**63), 2**63), st.text(ENCODABLE, max_size=5))
    if isinstance(kind, typing.NewType):
        return values(kind.__supertype__)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = typing.get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: values(hint) for name, hint in fields.items()})
    simple: dict[Any, st.SearchStrategy[Any]] = {
        bytes: st.binary(max_size=20),
        str: st.text(ENCODABLE, max_size=10),
        int: st.integers(-(2**63), 2**63 - 1),
        float: st.floats(allow_nan=False),
        bool: st.booleans(),
    }
    return simple[kind]


messages = st.one_of(*map(values, ANY_MESSAGE.__args__))


@given(messages)
def test_every_message_survives_the_wire(message: Any) -> None:
    again = decode(encode(message))
    assert type(again) is type(message)
    assert again == message


@given(messages, st.data())
def test_a_newer_peer_may_append_fields(message: Any, data: st.DataObject) -> None:
    plain = msgspec.msgpack.decode(encode(message))
    extra = data.draw(st.lists(st.one_of(st.integers(0, 5), st.binary(max_size=3)), max_size=2))
    assert decode(msgspec.msgpack.encode([*plain, *extra])) == message


# --- the handshake ----------------------------------------------------------------------------------------------------


@given(st.lists(st.integers(1, 40), min_size=1, max_size=200))
def test_a_handshake_cut_anywhere_succeeds(sizes: list[int]) -> None:
    client = ClientHandshake(TOKEN, ROLE_CLIENT, CLUSTER, b"1" * 32)
    server = ServerHandshake(TOKEN, CLUSTER, b"2" * 32)
    to_server = client.greet()
    to_client = b""
    for size in sizes + [1000] * 6:
        to_client += server.receive(to_server[:size]) if to_server else b""
        to_server = to_server[size:]
        to_server += client.receive(to_client[:size]) if to_client else b""
        to_client = to_client[size:]
    assert client.done and server.done


@given(st.integers(0, 8 * (CHALLENGE.size + 1) - 1), st.integers(0, 8 * PROOF_BYTES - 1), st.booleans())
def test_one_flipped_bit_never_authenticates(at_server: int, at_client: int, towards_client: bool) -> None:
    def flipped(data: bytes, bit: int) -> bytes:
        bit %= len(data) * 8
        return data[: bit // 8] + bytes([data[bit // 8] ^ 1 << bit % 8]) + data[bit // 8 + 1 :]

    client = ClientHandshake(TOKEN, ROLE_CLIENT, CLUSTER, b"1" * 32)
    server = ServerHandshake(TOKEN, CLUSTER, b"2" * 32)
    challenge = server.receive(client.greet())
    if towards_client:
        # The version in a challenge that accepts, and the padding, are not covered by the proof and decide nothing.
        bit = at_server % (len(challenge) * 8)
        if 8 <= bit < 32:
            return
        with pytest.raises((AuthenticationError, ProtocolError, ProtocolVersionError)):
            client.receive(flipped(challenge, bit))
        assert not client.done
    else:
        with pytest.raises(AuthenticationError):
            server.receive(flipped(client.receive(challenge), at_client))
        assert not server.done


@given(st.lists(st.binary(min_size=1, max_size=120), max_size=6))
def test_any_bytes_to_either_side_are_refused_or_waited_for(chunks: list[bytes]) -> None:
    sides = (ClientHandshake(TOKEN, ROLE_CLIENT, CLUSTER, b"1" * 32), ServerHandshake(TOKEN, CLUSTER, b"2" * 32))
    for side in sides:
        try:
            for chunk in chunks:
                side.receive(chunk)
        except AuthenticationError, ProtocolError, ProtocolVersionError:
            pass
        assert not side.done


# --- the reactor ------------------------------------------------------------------------------------------------------


@contextmanager
def bystander() -> Iterator[tuple[Reactor, str, Any]]:
    """A server with one good link; the function given with it checks that the link and the server are well."""
    with tempfile.TemporaryDirectory() as folder:
        server = make_reactor()
        client = make_reactor()
        try:
            endpoint = server.listen(f"unix:{folder}/s", Recorder(answer=True).accept)
            user = Recorder()
            link = client.connect(endpoint, ROLE_CLIENT, user)
            settle(server, client)

            def check() -> None:
                count = len(user.messages)
                link.send(JobEnded(b"still there"), b"payload")
                client.flush_dirty()
                settle(server, client)
                assert len(user.messages) == count + 1
                assert user.closed == []
                assert server.handler_errors == []

            yield server, endpoint, check
        finally:
            client.close()
            server.close()


@given(st.lists(st.binary(min_size=1, max_size=200), min_size=1, max_size=6), st.booleans())
def test_noise_hurts_no_other_link(chunks: list[bytes], authenticated: bool) -> None:
    with bystander() as (server, endpoint, check):
        peer = RawPeer(endpoint)
        try:
            if authenticated:
                peer.authenticate(server)
            for chunk in chunks:
                try:
                    peer.send(chunk)
                except BrokenPipeError, ConnectionResetError:
                    break  # cut off already
                settle(server)
                check()
        finally:
            peer.close()
        settle(server)
        check()


@given(st.lists(messages, min_size=1, max_size=3), st.data())
def test_messages_with_flipped_bytes_hurt_no_other_link(sent: list[Any], data: st.DataObject) -> None:
    with bystander() as (server, endpoint, check):
        peer = RawPeer(endpoint)
        try:
            peer.authenticate(server)
            for message in sent:
                header = bytearray(encode(message))
                header[data.draw(st.integers(0, len(header) - 1))] = data.draw(st.integers(0, 255))
                try:
                    peer.send(encode_frame(bytes(header), 0))
                except BrokenPipeError, ConnectionResetError:
                    break
                settle(server)
            check()
        finally:
            peer.close()
        settle(server)
        check()


@given(st.integers(0, 400))
def test_random_tokens_never_get_in(seed: int) -> None:
    with bystander() as (server, endpoint, check):
        stranger = make_reactor(token=os.urandom(seed % 40 + 1))
        user = Recorder()
        try:
            stranger.connect(endpoint, ROLE_CLIENT, user)
            settle(server, stranger)
        finally:
            stranger.close()
        assert len(user.closed) == 1 and isinstance(user.errors[0], AuthenticationError)
        check()
