"""A TCP socket that encrypts, with the calls that links, transfers and the CLI use on a plain one.

Role: shell. The TLS handshake runs inside the first calls: what is sent before it ends is held back until then.

Rules
- `recv` returns all complete records, so no data waits here while epoll reports nothing. `recv_into` may leave some,
  which `buffered` tells.
- `send` counts bytes only when their records have reached the kernel. Callers therefore see back pressure as on a plain
  socket, and must offer the uncounted bytes again.
- No close_notify is sent or expected: frames and transfers carry their lengths, so a cut stream is noticed.

Rejected: `ssl.SSLSocket` (two system calls for each record, and hidden input that epoll does not report).
"""

from __future__ import annotations

import contextlib
import errno
import ssl
from operator import attrgetter
from typing import Any

from ftray.base import system
from ftray.base.wire import tls_throwaway
from ftray.base.wire.handshake import MAGIC, NO_TLS, TLS_REQUIRED, refusal_of
from ftray.base.wire.tls_folder import RENEW, reason_of, tls_folder, verification_failure
from ftray.exceptions import ProtocolError, TlsError

RECORD_BYTES = 16384
BATCH_BYTES = 7 * RECORD_BYTES
"""Encrypted or read at a time. Below malloc's mmap threshold."""
_ALERT = 0x15
_HANDSHAKE = 0x16
_BY_AUTHORITY = b"authority"


class TlsSocket:
    """Wraps a connected socket; other attributes are the socket's. Calls raise OSError as on that socket, TlsError if
    a certificate is refused or only one side has a TLS folder, and ProtocolError if the peer is something else.

    With a `folder`, its CA vouches for both sides. Without one, the server shows the throwaway certificate in its
    `session_dir`, which is None for a client. The client must then check the `binding`, or give it as `pinned`.
    """

    def __init__(self, sock: system.Socket, folder: str, session_dir: str | None = None, pinned: bytes = b"") -> None:
        self.plain = sock
        self.binding = _BY_AUTHORITY if folder else pinned
        """Identifies the server's certificate, once the TLS handshake has ended."""
        self._folder = folder
        self._session_dir = session_dir
        self._server_side = session_dir is not None
        self._lock = system.Lock()
        """A link that moves between reactors is briefly used by two threads, and OpenSSL runs without the GIL."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session: Any = None
        self._heard = self._established = False
        self._held = b""
        """What was sent before the handshake ended."""
        self._unsent: bytes | memoryview = b""
        self._uncounted = 0
        """The plain bytes that `_unsent` completes."""

    @property
    def buffered(self) -> bool:
        """Whether input has been read from the kernel, but not yet returned."""
        return bool(self._incoming.pending or (self._established and self._session.pending()))

    def send(self, data: bytes | bytearray | memoryview) -> int:
        with self._lock:
            if not self._established:
                self._held += data
                self._shake_hands()
                return len(data)
            sent = 0
            size = len(data)
            while sent < size:
                if not self._unsent:
                    if size <= RECORD_BYTES and not sent:
                        self._uncounted = self._session.write(data)
                    else:
                        self._encrypt(data[sent : sent + BATCH_BYTES])
                    self._unsent = self._outgoing.read()
                try:
                    count = self.plain.send(self._unsent)
                except BlockingIOError:
                    if sent:
                        break
                    raise
                if count < len(self._unsent):
                    self._unsent = memoryview(self._unsent)[count:]
                else:
                    self._unsent = b""
                    sent += self._uncounted
            return sent

    def _encrypt(self, batch: bytes | bytearray | memoryview) -> None:
        at = 0
        while at < len(batch):
            at += self._session.write(batch[at:] if at else batch)
        self._uncounted = at

    def sendall(self, data: bytes) -> None:
        """Sends all the data. The socket must be blocking."""
        view = memoryview(data)
        while view:
            view = view[self.send(view) :]

    def recv(self, size_bytes: int) -> bytes:
        """Reads the socket once. May return a record more than asked for, or raise BlockingIOError on a blocking
        socket."""
        with self._lock:
            if not self._fill(size_bytes):
                return b""
            records: list[bytes] = []
            try:
                while record := self._session.read(RECORD_BYTES):
                    if not self._incoming.pending:
                        break
                    records.append(record)
                return b"".join((*records, record)) if records else record  # It is empty after close_notify.
            except OSError as error:
                self._check_read(error)
            if not records:
                raise BlockingIOError(errno.EAGAIN, "the TLS record is incomplete")
            return b"".join(records)

    def recv_into(self, view: memoryview) -> int:
        with self._lock:
            at = 0
            size = view.nbytes
            while not at:
                try:
                    while at < size and self._established:
                        if not (count := self._session.read(min(size - at, RECORD_BYTES), view[at:])):
                            return at  # close_notify
                        at += count
                except OSError as error:
                    self._check_read(error)
                if not at and not self._fill(BATCH_BYTES):
                    break
            return at

    def _check_read(self, error: OSError) -> None:
        """Raises unless a read only lacks input. The session makes no system calls, but CPython reports the last one
        that has failed for any TLS socket in this thread, such as a task's own (gh-148594)."""
        if type(error) is not ssl.SSLWantReadError and isinstance(error, ssl.SSLError):
            raise self._failure(error) from None

    def _fill(self, size_bytes: int) -> bool:
        """Reads the socket once; False at its end. Raises BlockingIOError until the handshake is over."""
        data = self.plain.recv(size_bytes)
        if not data:
            return False
        self._incoming.write(data)
        if not self._established:
            if not self._heard:
                self._heard = True
                self._check_protocol(data[0])
            self._shake_hands()
            if not self._established:
                raise BlockingIOError(errno.EAGAIN, "the TLS handshake is incomplete")
        return True

    def _check_protocol(self, first: int) -> None:
        if first in (_HANDSHAKE, _ALERT):
            return
        if self._server_side and first == MAGIC[0]:
            with contextlib.suppress(OSError):
                self.plain.send(refusal_of(TLS_REQUIRED))
            raise TlsError("a peer connected without a TLS folder")
        if not self._server_side and first == NO_TLS:
            raise TlsError(
                f"it does not use TLS with certificates of its own, but this side does (with {self._folder}): give "
                "--tls-dir or FTRAY_TLS_DIR on all machines of a cluster, or on none"
            )
        raise ProtocolError("the peer uses neither TLS nor ftray's protocol")

    def _context(self) -> ssl.SSLContext:
        if self._folder:
            contexts = tls_folder(self._folder).contexts()
            return contexts.server if self._server_side else contexts.client
        if self._session_dir is None:
            return tls_throwaway.client_context()
        context, self.binding = tls_throwaway.server_context(self._session_dir)
        return context

    def _bind_to_server(self) -> None:
        seen = tls_throwaway.binding_for(self._session.getpeercert(binary_form=True))
        if self.binding not in (b"", seen):
            raise TlsError("its certificate has changed within one connection: something between the two ends TLS")
        self.binding = seen

    def _shake_hands(self) -> None:
        if self._session is None:
            self._session = self._context().wrap_bio(self._incoming, self._outgoing, self._server_side)
        try:
            self._session.do_handshake()
            if not self._folder and not self._server_side:
                self._bind_to_server()
            self._established = True
            if self._held:
                self._session.write(self._held)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            with contextlib.suppress(OSError):
                self.plain.send(self._outgoing.read())  # The alert tells the peer why.
            raise self._failure(error) from None
        flight = self._outgoing.read()
        while flight:  # A few kilobytes into an empty buffer.
            try:
                flight = flight[self.plain.send(flight) :]
            except BlockingIOError:
                raise OSError(errno.EMSGSIZE, "the TLS handshake does not fit the socket's buffer") from None

    def _failure(self, error: ssl.SSLError) -> Exception:
        if isinstance(error, ssl.SSLCertVerificationError):
            return TlsError(verification_failure(error, self._folder))
        reason = reason_of(error)
        if "alert certificate expired" in reason:
            return TlsError(f"it refuses the TLS certificate in {self._folder} as expired: {RENEW}")
        if "alert" in reason and any(word in reason for word in ("certificate", "unknown ca", "decrypt error")):
            return TlsError(
                f"it refuses the TLS certificate in {self._folder} ({reason}): use a copy of the cluster's TLS folder "
                "on every machine, and check their clocks"
            )
        return OSError(errno.EPROTO, f"TLS failed: {reason}")


# With `__getattr__` in place of these properties, every attribute would be slow to read.
for _name in dir(system.Socket):
    if not _name.startswith(("_", "send", "recv", "makefile")):  # Those would bypass the encryption.
        setattr(TlsSocket, _name, property(attrgetter(f"plain.{_name}")))
