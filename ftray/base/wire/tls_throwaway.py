"""The certificate of a node that has no TLS folder.

Role: shell. Nobody vouches for this certificate: the handshake's proofs of the token include its hash. So it is never
copied, and its dates do not matter. The node makes it for its first encrypted link. Its drivers, workers and proxies
read the same file, and need no `cryptography`, of which a job may have another version.
"""

from __future__ import annotations

import hashlib
import os
import ssl
from datetime import UTC, datetime
from functools import cache

from ftray.base.atomic_files import replace_file, unique_beside

FILE = "sockets/tls.pem"
"""The certificate and its key lie here in the session folder. That subfolder ends with the node."""
_KEY_START = "-----BEGIN PRIVATE KEY-----"


@cache
def client_context() -> ssl.SSLContext:
    """Accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@cache
def server_context(session_dir: str) -> tuple[ssl.SSLContext, bytes]:
    """Returns the context and the binding of its certificate. Raises OSError."""
    path = os.path.join(session_dir, FILE)
    if not os.path.exists(path):
        replace_file(path, _new_certificate_and_key(), mode=0o600, temporary=unique_beside(path))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    context.load_cert_chain(path)
    with open(path, encoding="ascii") as file:
        certificate = file.read().partition(_KEY_START)[0]
    return context, binding_for(ssl.PEM_cert_to_DER_cert(certificate))


def binding_for(certificate: bytes) -> bytes:
    return hashlib.sha256(certificate).digest()


def _new_certificate_and_key() -> bytes:
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    except ImportError as error:  # A process without free descriptors cannot load a library.
        raise OSError(f"cannot make a TLS certificate: {error}") from None
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=ftray node")
    dates = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates).sign(key, hashes.SHA256())
    return certificate.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
