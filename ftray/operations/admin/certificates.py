"""Creates, renews and describes the certificates of a cluster.

Role: shell. `wire/tls_folder.py` loads the files that this module writes.

Rules: the CA's key is kept outside the folder, which is copied to every machine. A renewal keeps the certificate's key
and replaces one file atomically, so a running node never sees a mismatched pair.
"""

from __future__ import annotations

import contextlib
import hmac
import ipaddress
import os
import re
import socket
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ftray.base.atomic_files import replacing, unique_beside, write_all
from ftray.base.wire.tls_folder import read_certificates, read_pem
from ftray.base.wire.tls_setting import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from ftray.exceptions import TlsError

DAYS = 365
CA_DAYS = 3650
CLOCK_SKEW = timedelta(hours=1)
"""Certificates are valid from this long before their creation."""
_DERIVED_KEY_BYTES = 31
"""Any number of this size is below the order of the curve."""
_HOST_NAME = re.compile(r"(\*\.)?[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_KEY_USAGES = (
    "digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement",
    "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
)  # fmt: skip


def ca_key_path(folder: str) -> str:
    """The default place of the CA's key: beside the folder."""
    return os.path.abspath(folder) + ".ca.key"


def create(folder: str, hosts: Sequence[str] = (), days: int = DAYS, ca_key: str | None = None) -> None:
    """Writes a new CA and a certificate for all nodes. `hosts` are the names that browsers use, besides this machine's.

    Raises ValueError for an invalid host, TlsError if a file exists, and OSError.
    """
    local = ["localhost", "127.0.0.1", "::1", *filter(_HOST_NAME.fullmatch, [socket.gethostname().lower()])]
    names = [host_name(each) for each in (*hosts, *local)]
    ca_key = ca_key or ca_key_path(folder)
    paths = [ca_key, *(os.path.join(folder, name) for name in (CA_FILE, KEY_FILE, CERTIFICATE_FILE))]
    if existing := [path for path in paths if os.path.lexists(path)]:
        raise TlsError(
            f"{existing[-1]} exists already, and a new CA would lock out the nodes that use it: choose another folder, "
            "or run `ftray certs renew`"
        )
    signer = ec.generate_private_key(ec.SECP256R1())
    contents = _key_pem(signer), *_authority_key_and_certificate(signer, f"ftray CA {os.urandom(4).hex()}", names, days)
    os.makedirs(folder, mode=0o700, exist_ok=True)
    with contextlib.ExitStack() as undo:
        for path, content in zip(paths, contents):
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                undo.callback(os.unlink, path)
                file.write(content)
        undo.pop_all()


def derived_from(secret: bytes, host: str) -> tuple[bytes, bytes, bytes]:
    """Returns a CA, a new key and its certificate for `host`, as PEM. All who know the secret get the same CA."""
    number = int.from_bytes(hmac.digest(secret, b"ftray authority", "sha256")[:_DERIVED_KEY_BYTES])
    signer = ec.derive_private_key(number, ec.SECP256R1())
    return _authority_key_and_certificate(signer, "ftray CA", [host_name(host)], CA_DAYS)


def _authority_key_and_certificate(
    signer: ec.EllipticCurvePrivateKey, name: str, names: Sequence[x509.GeneralName], days: int
) -> tuple[bytes, bytes, bytes]:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(name)
    authority = (
        _builder(subject, subject, signer, signer, datetime.now(UTC) + timedelta(days=max(CA_DAYS, days + 1)))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(signer, hashes.SHA256())
    )
    return _pem(authority), _key_pem(key), _pem(_issue(authority, signer, key, names, days))


def renew(folder: str, hosts: Sequence[str] = (), days: int = DAYS, ca_key: str | None = None) -> None:
    """Replaces the certificate with one for the same key and names, and `hosts`. It ends with the CA at the latest.

    Raises ValueError for an invalid host, TlsError and OSError.
    """
    added = [host_name(each) for each in hosts]
    ca_key = ca_key or ca_key_path(folder)
    path = os.path.join(folder, CERTIFICATE_FILE)
    former = _certificates(path)[0]
    authorities = _certificates(os.path.join(folder, CA_FILE))
    if not os.path.exists(ca_key):
        raise TlsError(f"the CA's key is not at {ca_key}: renew where the folder was created, or give --ca-key")
    signer = _key(ca_key)
    key = _key(os.path.join(folder, KEY_FILE))
    authority = next((each for each in authorities if each.public_key() == signer.public_key()), None)
    if authority is None:
        raise TlsError(f"{ca_key} is not the key of the CA in {folder}: give that key with --ca-key")
    if authority.not_valid_after_utc <= datetime.now(UTC):
        raise TlsError(f"the CA in {folder} has expired: make a new folder with `ftray certs create`")
    content = _pem(_issue(authority, signer, key, [*_names(former), *added], days))
    status = os.stat(path)
    with replacing(path, durable=True, mode=0o600, temporary=unique_beside(path)) as fd:
        if hasattr(os, "fchown"):  # On Windows, a file inherits the rights of its folder.
            os.fchmod(fd, status.st_mode & 0o777)
            with contextlib.suppress(PermissionError):  # Root may renew the folder of the nodes' user.
                os.fchown(fd, status.st_uid, status.st_gid)
        write_all(fd, content)


def describe(folder: str) -> dict[str, Any]:
    """The names, dates and fingerprints of the certificate and the CA, JSON-ready. Raises TlsError."""

    def facts(name: str) -> dict[str, Any]:
        certificate = _certificates(os.path.join(folder, name))[0]
        return {
            "subject": certificate.subject.rfc4514_string(),
            "issuer": certificate.issuer.rfc4514_string(),
            "hosts": [str(each.value) for each in _names(certificate)],
            "not_before": certificate.not_valid_before_utc.isoformat(),
            "not_after": certificate.not_valid_after_utc.isoformat(),
            "sha256": certificate.fingerprint(hashes.SHA256()).hex(),
        }

    return {"tls_dir": folder, "ca": facts(CA_FILE), "certificate": facts(CERTIFICATE_FILE)}


def host_name(host: str) -> x509.GeneralName:
    """Raises ValueError unless it is an IP address or a DNS name."""
    with contextlib.suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    with contextlib.suppress(UnicodeError):
        name = host.removesuffix(".").encode("idna").decode().lower()
        if _HOST_NAME.fullmatch(name) and len(name) <= 253:
            return x509.DNSName(name)
    raise ValueError(f"{host!r} is not a host name or an IP address: write it without a scheme or a port")


def _issue(
    authority: x509.Certificate, signer: Any, key: Any, names: Sequence[x509.GeneralName], days: int
) -> x509.Certificate:
    end = min(datetime.now(UTC) + timedelta(days=days), authority.not_valid_after_utc)
    purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    return (
        _builder(_subject("ftray node"), authority.subject, key, signer, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage("digital_signature"), critical=True)
        .add_extension(purposes, critical=False)
        .add_extension(x509.SubjectAlternativeName(dict.fromkeys(names or [host_name("localhost")])), critical=False)
        .sign(
            signer, None if isinstance(signer, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey) else hashes.SHA256()
        )
    )


def _builder(subject: x509.Name, issuer: x509.Name, key: Any, signer: Any, end: datetime) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name in allowed for name in _KEY_USAGES})


def _names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def _certificates(path: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(read_certificates(path).encode())
    except ValueError:
        raise TlsError(f"the certificate in {path} is damaged: copy the file again") from None


def _key(path: str) -> Any:
    try:
        return serialization.load_pem_private_key(read_pem(path).encode(), password=None)
    except TypeError:
        raise TlsError(f"the key {path} is encrypted: decrypt it (`openssl pkey`)") from None
    except ValueError, UnsupportedAlgorithm:
        raise TlsError(f"{path} holds no usable private key in PEM format") from None


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
