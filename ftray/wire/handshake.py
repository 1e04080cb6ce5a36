"""The handshake that authenticates every connection.

Role: pure state machines of both sides; bytes in, bytes out. All fields have a fixed size, so nothing is parsed before
the peer has proved that it knows the cluster token:

    client -> server   magic(4) version(u16) role(u8) for_process(u8) cluster(16) nonce(32)              56 bytes
    server -> client   status(u8) version(u16) python_minor(u8) nonce(32) proof(32)                      68 bytes
    client -> server   proof(32), and the worker id (16) if the target is a process of the listening node
    server -> client   status(u8), in that case sent by the process once it has the socket (`handover.py`)

Each proof is HMAC-SHA256(token, direction + both nonces + role + cluster), so it cannot be reflected or replayed.
Comparison takes constant time. A cluster id of zeros matches any cluster (the CLI's first call).

A server accepts several tokens (`tokens.py`). The end of the client's nonce is an HMAC of its start, from which the
server learns which one the client uses. If that is none of them, the server proves the one that it uses itself, and the
client answers with that if it has it.

With TLS this runs inside the session. A node then answers HANDED_OVER for one of its processes, and both handshakes are
repeated with that process. A listener tells a peer that differs from it in the use of TLS so, in the clear.

Rejected: sending the token (a fake listener on a stale socket path would learn it); TLS as the only option (`init()` on
a laptop would need a certificate); MessagePack here (a parser before authentication).
"""

from __future__ import annotations

import hashlib
import hmac
import sys
from collections.abc import Callable
from struct import Struct

from ftray.config import PROTOCOL_VERSION
from ftray.exceptions import AuthenticationError, ProtocolError, ProtocolVersionError, TlsError
from ftray.ids import WORKER_ID_BYTES
from ftray.wire.releases import too_old
from ftray.wire.tokens import VIEWER_REFUSAL, Tokens, is_viewer_token, issued_in

MAGIC = b"FTRY"
ANY_CLUSTER = bytes(16)
HELLO = Struct("<4sHBB16s32s")
CHALLENGE = Struct("<BHB32s32s")
PROOF_BYTES = 32
NONCE_BYTES = 32
HINT_BYTES = 8
CLUSTER_SALT_BYTES = 10
PYTHON_MINOR = sys.version_info.minor
OTHER_CLUSTER = "the address belongs to a different cluster"

ACCEPTED = 0
WRONG_TOKEN = 1
WRONG_VERSION = 2
WRONG_CLUSTER = 3
NO_PROCESS = 4
HANDED_OVER = 5
TLS_REQUIRED = 6
NO_TLS = 7
NOT_FOR_VIEWERS = 8
_TLS_HANDSHAKE = b"\x16"

ROLE_CLIENT = 1
"""Driver or worker to its raylet."""
ROLE_GCS = 2
"""A client of the GCS."""
ROLE_PEER = 3
"""Worker to worker: ownership."""
ROLE_TASK = 4
"""Worker to worker: a task channel."""
ROLE_RAYLET = 5
"""Raylet to raylet."""
ROLE_TOOL = 6
"""A CLI client to a raylet or head."""
ROLE_HEAD = 7
"""Head to head: replication."""
ROLE_HANDOVER = 8
"""A raylet to a local process: sockets of connections from other machines."""
ROLE_TRANSFER = 9
"""Raylet to raylet: object data."""
ROLE_STATE_REPLICA = 10
"""The role of a link to a raylet that holds a copy of a durable actor's state."""
ROLE_GATEWAY = 11
"""A program outside the cluster to a node, which passes the connection to that program's proxy (`ftray/client`)."""
VIEWER_ROLES = (ROLE_GCS, ROLE_TOOL)
"""The roles that a viewer token may take. `viewers.py` limits their messages."""

TOKEN_MISMATCH = (
    "the cluster token does not match: set FTRAY_TOKEN to the cluster's token, or copy the token file of its head node"
)

TokenSource = bytes | Callable[[], Tokens]
"""One token, or a function that gives the present ones. A process may stall in a handshake for a whole rotation."""


class NoProcessError(ProtocolError):
    """The node has no such process (any more)."""


class HandedOverError(ProtocolError):
    """The node has passed the connection to the process, which expects a new TLS session."""


def refusal_of(status: int) -> bytes:
    """A server's first reply, if it refuses."""
    return CHALLENGE.pack(status, PROTOCOL_VERSION, 0, bytes(32), bytes(32))


def cluster_id_of(token: bytes) -> bytes:
    """The id of a new cluster whose heads must agree on it before they connect. From then on their journals have it."""
    return hmac.digest(token, b"ftray cluster id", hashlib.sha256)[: len(ANY_CLUSTER)]


def salted_cluster_id(token: bytes, salt: bytes) -> bytes:
    """The id of a cluster whose state ends with its only head. It differs for each start with the same token, and still
    shows whose it is, in case the cluster is given more heads. `salt` has `CLUSTER_SALT_BYTES` random bytes."""
    return (salt + hmac.digest(token, b"ftray cluster salt" + salt, hashlib.sha256))[: len(ANY_CLUSTER)]


def kept_cluster_id(token: bytes, salt: bytes) -> bytes:
    """Works like `salted_cluster_id`, for a cluster whose only head keeps its state, and so may return."""
    return (salt + hmac.digest(token, b"ftray kept cluster salt" + salt, hashlib.sha256))[: len(ANY_CLUSTER)]


def is_salted_cluster_id(token: bytes, cluster_id: bytes) -> bool:
    return cluster_id == salted_cluster_id(token, cluster_id[:CLUSTER_SALT_BYTES])


def is_token_of(token: bytes, cluster_id: bytes) -> bool:
    """Whether the cluster began with this token, or got it in a rotation. This catches mistakes, and grants nothing."""
    salt = cluster_id[:CLUSTER_SALT_BYTES]
    is_first = cluster_id in (cluster_id_of(token), salted_cluster_id(token, salt), kept_cluster_id(token, salt))
    return is_first or issued_in(cluster_id, token) > 0


def python_mismatch(this: str, other: str, minor: int) -> str:
    """Why `this` process cannot work with `other`, or ''. `minor` is 0 if it is too old to state it."""
    if minor == PYTHON_MINOR:
        return ""
    if not minor:
        return too_old(other)
    return (
        f"{this} runs Python 3.{PYTHON_MINOR}, but {other} runs Python 3.{minor}, and functions cannot be sent between "
        f"minor versions. Use Python 3.{minor} here, or stop all heads and nodes and start them with the same version"
    )


def _proof(
    token: bytes, direction: bytes, client_nonce: bytes, server_nonce: bytes, role: int, cluster: bytes
) -> bytes:
    return hmac.digest(token, direction + client_nonce + server_nonce + bytes([role]) + cluster, hashlib.sha256)


def _with_hint(nonce: bytes, token: bytes) -> bytes:
    start = nonce[:-HINT_BYTES]
    return start + hmac.digest(token, b"hint" + start, hashlib.sha256)[:HINT_BYTES]


def _read(source: TokenSource) -> Tokens:
    return Tokens(source) if isinstance(source, bytes) else source()


def _hinted_token(tokens: Tokens, nonce: bytes) -> bytes:
    def matches(token: bytes) -> bool:
        return hmac.compare_digest(nonce, _with_hint(nonce, token))

    return tokens.in_use if matches(tokens.in_use) else next(filter(matches, tokens.with_viewers()), tokens.in_use)


# OpenSSL sets itself up for its first digest. Once that is done here, forked workers need not each repeat it.
cluster_id_of(bytes(32))


class ClientHandshake:
    """The connecting side. Send `hello`, then feed received bytes until `done`; `receive` returns the bytes to send.

    `process` is the id of the worker or driver to which a node should pass the connection, if any. `receive` raises
    AuthenticationError, ProtocolVersionError, NoProcessError, HandedOverError or ProtocolError.
    """

    __slots__ = (
        "_buffer", "_cluster", "_nonce", "_process", "_role", "_token", "_awaits_verdict", "done", "hello",
        "python_minor", "rest", "_source",
    )  # fmt: skip

    def __init__(self, tokens: TokenSource, role: int, cluster: bytes, nonce: bytes, process: bytes = b"") -> None:
        self._source = tokens
        self._token = _read(tokens).in_use
        nonce = _with_hint(nonce, self._token)
        self._role = role
        self._cluster = cluster
        self._nonce = nonce
        self._process = process
        self.hello = HELLO.pack(MAGIC, PROTOCOL_VERSION, role, bool(process), cluster, nonce)
        self._buffer = b""
        self._awaits_verdict = False
        self.python_minor = 0
        self.done = False
        self.rest = b""

    def receive(self, data: bytes) -> bytes:
        self._buffer += data
        out = b""
        if not self._awaits_verdict:
            if len(self._buffer) < CHALLENGE.size:
                # A refusal is one status byte followed by the version and zeros: the same size, so just wait.
                return b""
            status, version, self.python_minor, server_nonce, proof = CHALLENGE.unpack_from(self._buffer)
            self._buffer = self._buffer[CHALLENGE.size :]
            if status == WRONG_VERSION and version < PROTOCOL_VERSION:
                raise ProtocolVersionError(too_old("the peer"))
            if status == WRONG_VERSION:
                raise ProtocolVersionError(
                    f"the peer uses protocol version {version}, and this process {PROTOCOL_VERSION}: "
                    "install the same ftray version on both"
                )
            if status == WRONG_CLUSTER:
                raise AuthenticationError(OTHER_CLUSTER)
            if status == NOT_FOR_VIEWERS:
                raise AuthenticationError(VIEWER_REFUSAL)
            if status == TLS_REQUIRED:
                raise TlsError(
                    "it uses TLS, but this side does not: give --tls-dir, or set FTRAY_TLS_DIR, to a copy of the "
                    "cluster's TLS folder"
                )
            if status != ACCEPTED:
                raise ProtocolError("the peer does not use ftray's protocol")
            token = self._proven_token(server_nonce, proof)
            out = _proof(token, b"client", self._nonce, server_nonce, self._role, self._cluster) + self._process
            self._awaits_verdict = True
        if self._buffer:
            if self._buffer[0] == NO_PROCESS:
                raise NoProcessError("its node reports that it has exited")
            if self._buffer[0] == HANDED_OVER:
                raise HandedOverError("its node expects a TLS session")
            if self._buffer[0] != ACCEPTED:
                raise AuthenticationError("the cluster token was refused")
            self.done = True
            self.rest = self._buffer[1:]
        return out

    def _proven_token(self, server_nonce: bytes, proof: bytes) -> bytes:
        def matches(token: bytes) -> bool:
            expected = _proof(token, b"server", self._nonce, server_nonce, self._role, self._cluster)
            return hmac.compare_digest(expected, proof)

        if matches(self._token):
            return self._token
        if token := next(filter(matches, _read(self._source).accepted), b""):
            return token
        if is_viewer_token(self._token):
            raise AuthenticationError(
                "the viewer token does not match, or the node's release has none: ask for the present one, which "
                "`ftray token show --viewer` prints"
            )
        raise AuthenticationError(TOKEN_MISMATCH)


class ServerHandshake:
    """The accepting side. `receive` takes received bytes and returns the bytes to send.

    Raises AuthenticationError or ProtocolError; then send `refusal` before closing. Only a fixed number of bytes is
    parsed before the peer has authenticated.
    """

    __slots__ = (
        "_buffer", "_cluster", "_hello", "_nonce", "_process_bytes", "_source", "done", "process", "refusal", "rest",
        "role", "token",
    )  # fmt: skip

    def __init__(self, tokens: TokenSource, cluster: bytes, nonce: bytes) -> None:
        self._source = tokens
        self.token = b""
        """The token that the client must prove."""
        self._cluster = cluster
        self._nonce = nonce
        self._buffer = b""
        self._hello: tuple[bytes, bytes] | None = None
        self._process_bytes = 0
        self.role = 0
        self.process = b""
        """The local process that the connection is for, which sends the last reply. Empty for the node itself."""
        self.done = False
        self.rest = b""
        self.refusal = b""

    def receive(self, data: bytes) -> bytes:
        self._buffer += data
        out = b""
        if self._hello is None:
            if self._buffer.startswith(_TLS_HANDSHAKE):
                self.refusal = refusal_of(NO_TLS)
                raise ProtocolError("a peer connected with TLS, which this node does not use (wrong magic)")
            if self._buffer[:4] != MAGIC[: len(self._buffer)]:
                raise ProtocolError("the peer does not use ftray's protocol (wrong magic)")
            if len(self._buffer) < HELLO.size:
                return b""
            _, version, role, for_process, cluster, client_nonce = HELLO.unpack_from(self._buffer)
            self._buffer = self._buffer[HELLO.size :]
            if version != PROTOCOL_VERSION:
                self.refusal = refusal_of(WRONG_VERSION)
                raise ProtocolVersionError(
                    f"a peer uses protocol version {version}, and this process {PROTOCOL_VERSION}"
                )
            if cluster not in (ANY_CLUSTER, self._cluster):
                self.refusal = refusal_of(WRONG_CLUSTER)
                raise AuthenticationError("a peer belongs to a different cluster")
            self.token = _hinted_token(_read(self._source), client_nonce)
            if is_viewer_token(self.token) and (for_process or role not in VIEWER_ROLES):
                self.refusal = refusal_of(NOT_FOR_VIEWERS)
                raise AuthenticationError("a peer has only the viewer token")
            self.role = role
            self._process_bytes = WORKER_ID_BYTES if for_process else 0
            self._hello = (client_nonce, cluster)
            proof = _proof(self.token, b"server", client_nonce, self._nonce, role, cluster)
            out = CHALLENGE.pack(ACCEPTED, PROTOCOL_VERSION, PYTHON_MINOR, self._nonce, proof)
        end = PROOF_BYTES + self._process_bytes
        if len(self._buffer) >= end:
            client_nonce, cluster = self._hello
            expected = _proof(self.token, b"client", client_nonce, self._nonce, self.role, cluster)
            if not hmac.compare_digest(expected, self._buffer[:PROOF_BYTES]):
                self.refusal = bytes([WRONG_TOKEN])
                raise AuthenticationError("a peer has the wrong cluster token")
            self.process = self._buffer[PROOF_BYTES:end]
            self.rest = self._buffer[end:]
            self._buffer = b""
            self.done = True
            if not self.process:
                out += bytes([ACCEPTED])
        return out
