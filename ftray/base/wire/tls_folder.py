"""Loads and checks a folder of certificates, and reloads it when its files change.

Role: shell. Every new connection asks for a context, which costs three `stat` calls.

Rules
- A peer is verified by the folder's CA and not by its host name, because the addresses of nodes change.
- Files are used only after a handshake with themselves has succeeded. A mistake is then reported where it was made,
  and a folder that is halfway through a renewal does not replace the previous certificates.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import ssl
import time
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from ftray.base import system
from ftray.base.portability.platforms import O_NONBLOCK
from ftray.base.user_input.files import UserFileError, text_of
from ftray.base.wire.tls_setting import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from ftray.exceptions import TlsError

log = logging.getLogger("ftray.wire")

FILE_BYTES_MAX = 1 << 20
WARNING_DAYS = 14
DAY_S = 86_400
RELOAD_RETRY_S = 5.0
RENEW = "renew it (`ftray certs renew`, or `ftray up` for hosts by SSH)"
_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME."""
_NOT_YET_VALID = 9
_EXPIRED = 10
_WRONG_PURPOSE = 26
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----", re.ASCII)


class Contexts(NamedTuple):
    """One version of a folder's files."""

    client: ssl.SSLContext
    server: ssl.SSLContext
    https: ssl.SSLContext
    """A server that asks for no client certificate."""
    expires_s: float
    expiring_file: str
    """The certificate or the CA, whichever expires first."""


class TlsFolder:
    """The current contexts of one folder. Any thread may use it."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._loaded: tuple[object, Contexts] | None = None
        self._failed: tuple[object, float, str] = (None, 0.0, "")
        """The version that could not be loaded, when, and why."""

    def contexts(self) -> Contexts:
        """Raises TlsError if the files have never been usable."""
        version = [_version(os.path.join(self.path, name)) for name in (CA_FILE, CERTIFICATE_FILE, KEY_FILE)]
        if self._loaded is not None and self._loaded[0] == version:
            return self._loaded[1]
        failed, failed_s, why = self._failed
        if failed != version or system.monotonic() - failed_s > RELOAD_RETRY_S:  # It may have become valid.
            try:
                self._loaded = version, load(self.path)
            except TlsError as error:
                why = str(error)
                self._failed = version, system.monotonic(), why
                if self._loaded is not None and failed != version:
                    log.warning("the previous TLS certificates stay in use: %s", why)
        if self._loaded is None:
            raise TlsError(why)
        return self._loaded[1]

    def expiry_warning(self, now_s: float) -> str:
        """A warning if a certificate in use expires soon, or has; else ''."""
        contexts = self.contexts()
        if contexts.expires_s - now_s > WARNING_DAYS * DAY_S:
            return ""
        tense = "expires" if contexts.expires_s > now_s else "expired"
        return (
            f"the TLS certificate {contexts.expiring_file} {tense} on {date_of(contexts.expires_s)}, after which new "
            f"connections fail: {_remedy(contexts.expiring_file)}"
        )


@cache
def tls_folder(path: str) -> TlsFolder:
    """This process's view of a folder. Forked workers inherit what their node has loaded."""
    return TlsFolder(path)


def load(folder: str) -> Contexts:
    """Reads and checks the files. Raises TlsError."""
    authority = os.path.join(folder, CA_FILE)
    certificate = os.path.join(folder, CERTIFICATE_FILE)
    client, server, https = _contexts(folder)
    try:
        own = _meet(client, server)
    except ssl.SSLError as error:
        raise TlsError(_diagnose(folder, error)) from None
    issuers = [ssl.cert_time_to_seconds(str(each["notAfter"])) for each in client.get_ca_certs()]
    expiries = [(ssl.cert_time_to_seconds(own["notAfter"]), certificate)]
    if issuers:
        expiries.append((max(issuers), authority))
    return Contexts(client, server, https, *min(expiries))


def check_same_authority(folder: str, other: str) -> None:
    """Raises TlsError unless the two folders accept each other."""
    try:
        _meet(tls_folder(folder).contexts().client, tls_folder(other).contexts().server)
    except ssl.SSLError as error:
        raise TlsError(
            f"the TLS certificates in {folder} do not fit those of the cluster, in {other} ({reason_of(error)}): unset "
            "FTRAY_TLS_DIR, or set it to the cluster's folder"
        ) from None


def trusting(folder: str, server_side: bool = False) -> ssl.SSLContext:
    """A context that accepts the certificates of the folder's CA, whatever their names. Raises TlsError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The cluster's CA may be an intermediate one.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    path = os.path.join(folder, CA_FILE)
    try:
        context.load_verify_locations(cadata=read_certificates(path))
    except ssl.SSLError:
        raise TlsError(f"the certificate in {path} is damaged: copy the file again") from None
    return context


def read_pem(path: str) -> str:
    """The text of a PEM file, in any encoding and with any line endings. Raises TlsError."""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | O_NONBLOCK)) as file:
            data = file.read(FILE_BYTES_MAX + 1) or b""
    except OSError as error:
        raise TlsError(
            f"cannot read {path}: {error.strerror}. The TLS folder must hold {CA_FILE}, {CERTIFICATE_FILE} and "
            f"{KEY_FILE}: copy them from a machine of the cluster, or for a new cluster run `ftray certs create`"
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise TlsError(f"{path} is larger than {FILE_BYTES_MAX:,} bytes, so it is not a certificate or a key")
    try:
        return text_of(data)
    except UserFileError as error:
        raise TlsError(f"{path}: {error}, in the PEM format") from None


def read_certificates(path: str) -> str:
    """The certificates of a PEM file, without other text. Raises TlsError."""
    if not (found := _CERTIFICATE.findall(read_pem(path))):
        raise TlsError(f"{path} holds no complete certificate in PEM format (-----BEGIN CERTIFICATE-----)")
    return "\n".join(found) + "\n"


def reason_of(error: ssl.SSLError) -> str:
    """OpenSSL's reason, without its codes and source lines."""
    reason = getattr(error, "verify_message", "") or getattr(error, "reason", "") or str(error)
    return reason.replace("_", " ").lower()


def verification_failure(error: ssl.SSLCertVerificationError, folder: str) -> str:
    """Why a peer's certificate was refused, and what to do."""
    if error.verify_code == _EXPIRED:
        return f"its TLS certificate, or the CA's, has expired: on that machine, {RENEW}"
    if error.verify_code == _NOT_YET_VALID:
        return "its TLS certificate is not yet valid: check the clocks of both machines"
    return (
        f"its TLS certificate is not from the CA in {os.path.join(folder, CA_FILE)} ({reason_of(error)}): use a copy "
        "of the cluster's TLS folder on every machine"
    )


def date_of(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time_s))


def _version(path: str) -> object:
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _remedy(path: str) -> str:
    return "create a new CA (`ftray certs create`)" if os.path.basename(path) == CA_FILE else RENEW


def _contexts(folder: str) -> tuple[ssl.SSLContext, ssl.SSLContext, ssl.SSLContext]:
    client = trusting(folder)
    server = trusting(folder, server_side=True)
    server.num_tickets = 0  # A resumed session would skip the check of the certificate.
    https = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    https.minimum_version = ssl.TLSVersion.TLSv1_2
    https.set_alpn_protocols(["http/1.1"])
    certificate = os.path.join(folder, CERTIFICATE_FILE)
    key = os.path.join(folder, KEY_FILE)
    chain = read_certificates(certificate)
    secret = read_pem(key)
    if "PRIVATE KEY-----" not in secret:
        raise TlsError(f"{key} holds no private key in PEM format (-----BEGIN PRIVATE KEY-----)")

    def refuse_to_prompt() -> bytes:
        raise TlsError(f"the key {key} is encrypted, and nodes cannot ask for a password: decrypt it (`openssl pkey`)")

    try:
        with _in_memory(chain + secret) as path:
            for context in (client, server, https):
                context.load_cert_chain(path or certificate, path or key, refuse_to_prompt)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise TlsError(f"the key {key} does not match the certificate {certificate}: copy both again") from None
        raise TlsError(f"{certificate} or {key} is damaged or too weak ({reason_of(error)})") from None
    except TlsError:
        raise
    except OSError as error:
        raise TlsError(f"cannot load {certificate} and {key}: {error.strerror}") from None
    return client, server, https


@contextlib.contextmanager
def _in_memory(text: str) -> Iterator[str]:
    """A path to the text, since `ssl` loads keys only from files; '' if this system has no files in memory."""
    try:
        if hasattr(os, "memfd_create"):
            fd = os.memfd_create("ftray-tls")
        else:
            fd = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    except AttributeError, OSError:
        yield ""
        return
    with open(fd, "wb", buffering=0) as file:
        file.write(text.encode())
        yield f"/proc/self/fd/{fd}"


def _meet(client: ssl.SSLContext, server: ssl.SSLContext) -> dict[str, Any]:
    """Runs a handshake in memory, and returns the server's certificate. Raises ssl.SSLError."""
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dict(ends[0].getpeercert() or {})


def _diagnose(folder: str, error: ssl.SSLError) -> str:
    """Why a folder does not accept its own certificate."""
    authority = os.path.join(folder, CA_FILE)
    certificate = os.path.join(folder, CERTIFICATE_FILE)
    code = getattr(error, "verify_code", 0)
    if code == _WRONG_PURPOSE:
        return f"the certificate {certificate} must allow both server and client authentication: issue it with both"
    if code not in (_EXPIRED, _NOT_YET_VALID):
        return (
            f"the certificate {certificate} is not from the CA in {authority} ({reason_of(error)}): copy all three "
            "files from the same folder"
        )
    client, server, _ = _contexts(folder)
    client.verify_flags |= _NO_CHECK_TIME
    server.verify_flags |= _NO_CHECK_TIME
    dated: list[tuple[str, Any]] = [(authority, each) for each in client.get_ca_certs()]
    with contextlib.suppress(ssl.SSLError):
        dated.insert(0, (certificate, _meet(client, server)))
    for path, fields in dated:
        start_s, end_s = (ssl.cert_time_to_seconds(fields[name]) for name in ("notBefore", "notAfter"))
        if end_s <= system.wall_time():
            return f"the TLS certificate {path} expired on {date_of(end_s)}: {_remedy(path)}"
        if start_s > system.wall_time():
            return f"the TLS certificate {path} is not yet valid, until {date_of(start_s)}: check this machine's clock"
    return f"the chain in {certificate} is not valid now ({reason_of(error)}): {RENEW}"
