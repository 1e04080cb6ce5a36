"""The handshake: who gets in, who does not, and that nothing said once can be used again."""

from __future__ import annotations

import struct

import pytest

from ftray import VERSION
from ftray.base.wire.handshake import (
    ANY_CLUSTER,
    CHALLENGE,
    FORMAT,
    HELLO,
    MAGIC,
    NO_PORTS,
    PROOF_BYTES,
    ROLE_CLIENT,
    ROLE_GCS,
    ROLE_TASK,
    TLS_REQUIRED,
    WRONG_VERSION,
    ClientHandshake,
    ServerHandshake,
)
from ftray.exceptions import AuthenticationError, ProtocolError, ProtocolVersionError

TOKEN = b"t" * 32
OTHER_TOKEN = b"u" * 32
CLUSTER = b"c" * 16
OTHER_CLUSTER = b"d" * 16
CLIENT_NONCE = b"1" * 32
SERVER_NONCE = b"2" * 32


def client(token: bytes = TOKEN, cluster: bytes = CLUSTER, nonce: bytes = CLIENT_NONCE) -> ClientHandshake:
    return ClientHandshake(token, ROLE_CLIENT, cluster, nonce)


def server(token: bytes = TOKEN, cluster: bytes = CLUSTER, nonce: bytes = SERVER_NONCE) -> ServerHandshake:
    return ServerHandshake(token, cluster, nonce)


def greeted(one: ClientHandshake) -> ClientHandshake:
    one.greet()
    return one


def shake(one: ClientHandshake, other: ServerHandshake) -> None:
    proof = one.receive(other.receive(one.greet()))
    one.receive(other.receive(proof))


@pytest.mark.parametrize("cluster", [CLUSTER, ANY_CLUSTER])
def test_both_sides_agree(cluster: bytes) -> None:
    one = client(cluster=cluster)
    other = server()
    shake(one, other)
    assert one.done and other.done
    assert other.role == ROLE_CLIENT
    assert one.rest == other.rest == b""


def test_what_follows_at_once_is_kept() -> None:
    one = client()
    other = server()
    proof = one.receive(other.receive(one.greet()))
    verdict = other.receive(proof + b"first frame")
    one.receive(verdict + b"greeting")
    assert (other.rest, one.rest) == (b"first frame", b"greeting")


def test_byte_by_byte_in_both_directions() -> None:
    one = client()
    other = server()
    to_server = one.greet()
    to_client = b""
    for _ in range(500):
        if to_server:
            to_client += other.receive(to_server[:1])
            to_server = to_server[1:]
        if to_client:
            to_server += one.receive(to_client[:1])
            to_client = to_client[1:]
    assert one.done and other.done


def test_wrong_token_is_noticed_by_the_client_and_its_proof_is_not_sent() -> None:
    one = client(token=OTHER_TOKEN)
    other = server()
    with pytest.raises(AuthenticationError, match="FTRAY_TOKEN"):
        one.receive(other.receive(one.greet()))
    assert not one.done and not other.done


def test_wrong_proof_is_refused_by_the_server() -> None:
    one = client()
    other = server()
    other.receive(one.greet())
    with pytest.raises(AuthenticationError):
        other.receive(bytes(PROOF_BYTES))
    assert not other.done
    assert len(other.refusal) == 1


def test_the_servers_refusal_reaches_the_client_as_a_typed_error() -> None:
    one = client()
    other = server()
    one.receive(other.receive(one.greet()))
    with pytest.raises(AuthenticationError):
        other.receive(bytes(PROOF_BYTES))
    with pytest.raises(AuthenticationError, match="refused"):
        one.receive(other.refusal)
    assert not one.done


def test_wrong_cluster() -> None:
    one = client(cluster=OTHER_CLUSTER)
    other = server()
    with pytest.raises(AuthenticationError):
        other.receive(one.greet())
    with pytest.raises(AuthenticationError, match="different cluster"):
        one.receive(other.refusal)


@pytest.mark.parametrize(
    ("hello", "named"),
    [
        (HELLO.pack(MAGIC, FORMAT, b"0.4.99", ROLE_CLIENT, 0, CLUSTER, NO_PORTS, CLIENT_NONCE), "0.4.99"),
        (struct.pack("<4sH16s", MAGIC, FORMAT + 1, b"7.0.0"), "7.0.0"),
        (struct.pack("<4sHBB16s32s", MAGIC, 2, ROLE_CLIENT, 0, CLUSTER, CLIENT_NONCE), "0.3.0 or earlier"),
    ],
)
def test_a_server_refuses_another_release_and_states_its_own(hello: bytes, named: str) -> None:
    other = server()
    with pytest.raises(ProtocolVersionError, match=f"runs ftray {named}, but this process runs {VERSION}"):
        other.receive(hello)
    assert CHALLENGE.unpack(other.refusal)[3].rstrip(b"\0") == VERSION.encode()


@pytest.mark.parametrize(
    ("status", "form", "release", "named"),
    [
        (WRONG_VERSION, FORMAT, b"0.4.99", "0.4.99"),
        (WRONG_VERSION, 2, b"", "0.3.0 or earlier"),
        (TLS_REQUIRED, 2, b"", "0.3.0 or earlier"),
    ],
)
def test_a_client_names_both_releases_and_the_remedy(status: int, form: int, release: bytes, named: str) -> None:
    words = f"runs ftray {named}, but this process runs {VERSION}.*stop all its heads and nodes"
    with pytest.raises(ProtocolVersionError, match=words):
        greeted(client()).receive(CHALLENGE.pack(status, form, 0, release, bytes(32)))


@pytest.mark.parametrize(
    ("seen_by_client", "seen_by_server", "is_encrypted"),
    [
        (b"abcd", b"abcd", False),
        (b"abcd", b"efgh", True),
        (NO_PORTS, b"abcd", True),
        (NO_PORTS, NO_PORTS, True),
        (NO_PORTS, None, False),
    ],
)
def test_a_link_is_plain_only_within_a_machine_or_if_the_server_allows_it(
    seen_by_client: bytes, seen_by_server: bytes | None, is_encrypted: bool
) -> None:
    one = client()
    other = ServerHandshake(TOKEN, CLUSTER, SERVER_NONCE, seen_by_server)
    said = one.receive(other.receive(one.greet(seen_by_client)))
    assert one.starts_tls is other.starts_tls is is_encrypted
    if is_encrypted:
        said = one.receive(other.receive(said, b"certificate"), b"certificate")
    one.receive(other.receive(said))
    assert one.done and other.done


def test_a_relay_cannot_keep_a_link_plain_by_changing_the_ports() -> None:
    one = client()
    other = ServerHandshake(TOKEN, CLUSTER, SERVER_NONCE, b"efgh")
    challenge = other.receive(one.greet(b"abcd").replace(b"abcd", b"efgh"))
    assert not other.starts_tls
    with pytest.raises(AuthenticationError):
        one.receive(challenge)


def test_a_proof_holds_only_for_the_certificate_that_the_server_has_shown() -> None:
    one = client()
    challenge = server().receive(one.greet(), b"the node's")
    with pytest.raises(AuthenticationError):
        one.receive(challenge, b"a relay's")


def test_bytes_from_before_the_tls_session_do_not_count_inside_it() -> None:
    other = ServerHandshake(TOKEN, CLUSTER, SERVER_NONCE, NO_PORTS)
    other.receive(client().greet() * 2)
    assert other.starts_tls
    assert other.receive(b"", b"certificate") == b""


@pytest.mark.parametrize("data", [b"G", b"GET / HTTP/1.1\r\n\r\n", bytes(100), b"FTRX", b"\x16\x03\x01" + bytes(80)])
def test_another_protocol_is_refused_at_its_first_wrong_byte(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        server().receive(data)


def test_a_server_of_another_protocol_is_recognised() -> None:
    with pytest.raises(ProtocolError):
        client().receive(b"HTTP/1.1 400 Bad Request\r\n".ljust(CHALLENGE.size, b"."))


def test_a_recorded_handshake_does_not_work_again() -> None:
    one = client()
    other = server()
    proof = one.receive(other.receive(one.greet()))
    other.receive(proof)
    assert other.done
    replayed = server(nonce=b"3" * 32)
    replayed.receive(one.greet())
    with pytest.raises(AuthenticationError):
        replayed.receive(proof)


def test_a_recorded_challenge_does_not_work_again() -> None:
    one = client()
    other = server()
    challenge = other.receive(one.greet())
    with pytest.raises(AuthenticationError):
        greeted(client(nonce=b"4" * 32)).receive(challenge)


def test_a_servers_proof_reflected_to_it_is_refused() -> None:
    """An attacker without the token repeats the server's own proof of the same two nonces."""
    other = server()
    challenge = other.receive(client().greet())
    with pytest.raises(AuthenticationError):
        other.receive(challenge[-PROOF_BYTES:])


def test_a_client_is_not_fooled_by_its_own_words() -> None:
    """A fake server without the token mirrors what it gets, or asks the real one for a proof on a second connection."""
    victim = client()
    with pytest.raises((AuthenticationError, ProtocolError)):
        victim.receive(victim.greet().ljust(CHALLENGE.size, b"\0"))
    # With the victim's own nonce sent to a real server under another role, the proof it gets is of that role.
    other = server()
    stolen = other.receive(ClientHandshake(TOKEN, ROLE_TASK, CLUSTER, CLIENT_NONCE).greet())
    with pytest.raises(AuthenticationError):
        greeted(client()).receive(stolen)


def test_the_role_is_part_of_the_proof() -> None:
    one = client()
    other = server()
    one.greet()
    challenge = other.receive(ClientHandshake(TOKEN, ROLE_GCS, CLUSTER, CLIENT_NONCE).greet())
    with pytest.raises(AuthenticationError):
        one.receive(challenge)
