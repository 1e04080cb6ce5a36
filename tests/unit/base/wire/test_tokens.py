"""Handshakes between the steps of rotations, the steps' records, and what a viewer may send."""

from __future__ import annotations

import itertools
import typing

import pytest

from ftray.base.wire import keyring, viewers
from ftray.base.wire.handshake import ROLE_GCS, ROLE_TASK, ROLE_TOOL, ClientHandshake, ServerHandshake, is_token_of
from ftray.base.wire.messages import ANY_MESSAGE, GcsHello, ToolQuery
from ftray.base.wire.tokens import RANDOM_BYTES, Tokens, issue
from ftray.base.wire.wait_queries import FactsWanted
from ftray.exceptions import AuthenticationError, ProtocolError
from ftray.gcs import token_steps

CLUSTER = b"c" * 16
FIRST = b"a short token"
SECOND = issue(CLUSTER, 1, b"2" * RANDOM_BYTES)
THIRD = issue(CLUSTER, 3, b"3" * RANDOM_BYTES)


def all_steps():
    """Three rotations, of which the second replaces only the viewer token."""
    steps = [Tokens(FIRST)]
    for token in (SECOND, SECOND, THIRD):
        steps.append(steps[-1].offer(token))
        steps.append(steps[-1].advance())
        steps.append(steps[-1].advance())
    return steps


STEPS = all_steps()


def proven(client_tokens, server_tokens, role=ROLE_TOOL, process=b""):
    """The token that the server has seen proved, or None."""
    client = ClientHandshake(client_tokens, role, CLUSTER, b"n" * 32, process)
    server = ServerHandshake(lambda: server_tokens, CLUSTER, b"s" * 32)
    try:
        server.receive(client.receive(server.receive(client.greet())))
    except AuthenticationError:
        return None
    assert server.done
    return server.token


def test_processes_that_are_one_step_apart_connect_even_with_only_their_token_file():
    for pair in itertools.pairwise(STEPS):
        for client, server in itertools.permutations(pair):
            assert proven(client.in_use, server, ROLE_TASK) == client.in_use
            assert proven(client.of_viewers().in_use, server) == client.of_viewers().in_use


def test_a_retired_token_is_refused():
    assert [x.step for x in STEPS if proven(FIRST, x)] == [0, 1, 2]
    assert [x.step for x in STEPS if proven(SECOND, x)] == [1, 2, 3, 4, 5, 6, 7, 8]
    assert [x.step for x in STEPS if proven(STEPS[3].of_viewers().new, x)] == [1, 2, 3, 4, 5]


def test_a_handshake_survives_rotations_between_its_first_two_messages():
    assert proven(iter((STEPS[0], STEPS[-1])).__next__, STEPS[-1]) == THIRD


def test_a_viewer_takes_only_two_roles_and_reaches_no_worker():
    viewer = STEPS[0].of_viewers().new
    assert [role for role in range(256) if proven(viewer, STEPS[0], role)] == [ROLE_GCS, ROLE_TOOL]
    assert not proven(viewer, STEPS[0], ROLE_TOOL, b"w" * 16)


def test_a_record_opens_with_either_of_its_tokens_and_shows_neither():
    for tokens in STEPS[1:]:
        record = token_steps.encode(tokens)
        for token in tokens.accepted:
            assert token not in record
            assert token_steps.follow(Tokens(token), record, CLUSTER) == tokens
        with pytest.raises(AuthenticationError, match="was rotated"):
            token_steps.follow(Tokens(tokens.of_viewers().new), record, CLUSTER)


def test_the_records_of_a_lagging_head_revive_no_token():
    for tokens in STEPS[1:7]:
        assert token_steps.follow(STEPS[-1], token_steps.encode(tokens), CLUSTER) == STEPS[-1]
        assert token_steps.follow(Tokens(THIRD), token_steps.encode(tokens), CLUSTER).accepted == (THIRD,)


def test_an_issued_token_names_only_its_cluster():
    assert is_token_of(SECOND, CLUSTER)
    assert not any((is_token_of(SECOND, b"d" * 16), is_token_of(FIRST, CLUSTER), is_token_of(b"", CLUSTER)))


def test_a_keyring_follows_its_file_and_keeps_its_tokens_if_that_is_damaged(tmp_path):
    rings = [keyring.Keyring(each, str(tmp_path)) for each in STEPS[0].with_viewers()]
    keyring.save(str(tmp_path), STEPS[3])
    assert (tmp_path / keyring.FILE).stat().st_mode & 0o777 == 0o600
    assert [each.read() for each in rings] == [STEPS[3], STEPS[3].of_viewers()]
    (tmp_path / keyring.FILE).write_bytes(b"\xff[")
    assert rings[0].read() == STEPS[3]


def test_a_viewer_sends_only_listed_messages():
    allowed = set()
    for kind in typing.get_args(ANY_MESSAGE):
        required = len(kind.__struct_fields__) - len(kind.__struct_defaults__)
        try:
            viewers.refusal_of(kind(*[None] * required))
        except ProtocolError:
            continue
        allowed.add(kind.__name__)
    assert allowed == {"GcsHello", "GcsPing", "GcsRead", "ToolQuery"}
    with pytest.raises(ProtocolError, match="viewer token"):
        viewers.refusal_of(GcsHello(b"client", node_id=b"node"))


@pytest.mark.parametrize("relayed", ["stop", "relay", "added later", ["status"], None])
def test_a_relay_gives_a_viewer_no_more_rights(relayed):
    assert viewers.refusal_of(ToolQuery(1, "relay", {"what": FactsWanted.what})) is None
    assert viewers.refusal_of(ToolQuery(1, "relay", {"what": relayed})).error
