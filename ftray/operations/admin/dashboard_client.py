"""Sends HTTP requests to whichever head's dashboard responds, and finds the cluster behind a dashboard's URL.

Role: shell. Every request of the Jobs API may be repeated, so one that got no reply goes to the next head. The token
is sent only inside HTTPS. To an `http://` address, requests go encrypted with it instead.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
import time
from collections.abc import Mapping
from typing import Any

import httpx
import msgspec

from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.base.wire import sealing
from ftray.base.wire.handshake import release_mismatch
from ftray.base.wire.sealing import Opener, RequestHead, ResponseHead, Sealer
from ftray.base.wire.text import visible
from ftray.exceptions import AuthenticationError, ClusterNotFoundError, FtrayError, ProtocolVersionError, TlsError
from ftray.operations.admin.connection import MAJORITY_REMEDY, ClusterAddress, ClusterConnection, address_of_session
from ftray.operations.admin.dashboard_servers import (
    Server,
    find_servers,
    further_servers,
    is_on_loopback,
    session_serving,
)
from ftray.raylet.session.folders import find_sessions

log = logging.getLogger("ftray.jobs")

CONNECT_TIMEOUT_S = 3.0
REPLY_TIMEOUT_S = 15.0
"""Longer than a head waits for the GCS."""
GREETING_TIMEOUT_S = 5.0
RETRY_FOR_S = 60.0
"""How long requests are repeated once a head has responded: dashboards restart, and heads elect a leader."""
RETRY_S = 0.2
NOT_HTTP = "if that is a head's own port, leave out http://, or give its dashboard's port, 8265 by default"
_UNAVAILABLE = (503, 504)
_BEARER = re.compile(r"\s*bearer\s+([0-9a-f]+)\s*", re.IGNORECASE)


@stable_name
class JobRequestError(FtrayError, RuntimeError):
    """The server refused a request."""

    status_code = 0
    reason = ""
    """The server's explanation."""


def refused(status_code: int, reason: str) -> JobRequestError:
    error = JobRequestError(f"Request failed with status code {status_code}: {reason}")
    error.status_code = status_code
    error.reason = reason
    return error


class SealedClient:
    """Sends requests to a dashboard at an `http://` address, encrypted with the token (`wire/sealing.py`)."""

    def __init__(self, http: httpx.Client) -> None:
        self._http = http
        self._clock_offset_s = 0.0
        """How far the clock of the last server is ahead of this one."""

    def request(
        self, url: str, token: str, method: str, path: str, timeout: httpx.Timeout, **options: Any
    ) -> httpx.Response:
        """Returns the response inside, or an error of a proxy or of the token. Raises httpx's errors, and
        ProtocolVersionError."""
        inner = httpx.Request(method, f"http://dashboard{path}", **options)
        response = self._exchange(url, token, inner, timeout)
        return self._exchange(url, token, inner, timeout) if response.status_code == sealing.WRONG_TIME else response

    def _exchange(self, url: str, token: str, inner: httpx.Request, timeout: httpx.Timeout) -> httpx.Response:
        body = inner.read()
        head = RequestHead(inner.method, inner.url.raw_path.decode(), len(body), time.time() + self._clock_offset_s)
        sealer = Sealer(token, os.urandom(sealing.SALT_BYTES))
        content = b"".join((sealer.begin(head), sealer.seal(body), sealer.end()))
        headers = {"content-type": sealing.CONTENT_TYPE}
        outer = self._http.post(url + sealing.PATH, content=content, headers=headers, timeout=timeout)
        challenge = outer.headers.get("www-authenticate", "")
        if challenge == sealing.BEARER:
            raise ProtocolVersionError(release_mismatch(f"the dashboard at {url}", b""))
        if challenge == sealing.BEARER_OR_SEALED or outer.status_code == httpx.codes.NOT_FOUND:
            raise httpx.DecodingError(f"it has no route {sealing.PATH}: check the address's path, and that of a proxy")
        if outer.is_error:
            return outer
        opener = Opener([token], sealer.salt)
        try:
            body = opener.feed(outer.content)
        except sealing.SealError:
            body = b""
        if not opener.is_complete:
            raise httpx.DecodingError("its reply is not sealed with the token, so it is not this cluster's dashboard")
        reply = msgspec.msgpack.decode(opener.head, type=ResponseHead)
        self._clock_offset_s = reply.time_s - time.time()
        return httpx.Response(reply.status, headers=reply.headers, content=body)


class Transport:
    """Thread-safe. The constructor contacts a server, and raises as `request` does."""

    def __init__(
        self, servers: list[Server], headers: Mapping[str, str], cookies: dict[str, str], verify: str | bool
    ) -> None:
        self._servers = servers
        others = httpx.Headers(headers)
        self._authorized = "authorization" in others
        self._given_token = ""
        if bearer := _BEARER.fullmatch(others.get("authorization", "")):
            self._given_token = bearer[1]
            del others["authorization"]
        self._http = httpx.Client(
            headers=others,
            cookies=cookies,
            verify=_tls(verify, servers),
            trust_env=not any(is_on_loopback(each.url) for each in servers),  # A proxy cannot reach it.
            limits=httpx.Limits(max_keepalive_connections=0),  # Users of Ray's client never close it.
        )
        self._sealed = SealedClient(self._http)
        self._retry_for_s = 0.0
        version = self.json("GET", "/api/version", params={"dashboards": "1"}, timeout_s=GREETING_TIMEOUT_S)
        if not isinstance(version, dict) or "version" not in version:
            raise ClusterNotFoundError(f"the server at {self.url} is not a dashboard: check the address")
        self.version = str(version["version"])
        self._servers = self._servers + further_servers(servers, self._servers[0], version.get("dashboards", ()))
        self._retry_for_s = RETRY_FOR_S
        self.heads: list[str] = version.get("heads", [])
        """The heads' TCP endpoints."""
        self.no_leader: str = version.get("no_leader", "")
        """Why the heads had no leader at first contact; empty if they had one."""

    @property
    def server(self) -> Server:
        """The server that responded last."""
        return self._servers[0]

    def stop_waiting(self) -> None:
        """From now on each request is tried once at each server."""
        self._retry_for_s = 0.0

    @property
    def url(self) -> str:
        """The URL of the server that responded last."""
        return self._servers[0].url

    def json(self, method: str, path: str, **options: Any) -> Any:
        response = self.request(method, path, **options)
        try:
            return response.json()
        except ValueError:
            raise ClusterNotFoundError(f"the server at {self.url} is not a dashboard: its reply is not JSON") from None

    def request(
        self, method: str, path: str, timeout_s: float = REPLY_TIMEOUT_S, allowed: int = 200, **options: Any
    ) -> httpx.Response:
        """Raises AuthenticationError, ClusterNotFoundError if no head responds, and JobRequestError for a status other
        than 200 and `allowed`."""
        timeout = httpx.Timeout(timeout_s, connect=CONNECT_TIMEOUT_S)
        deadline = None
        unavailable = ""
        while True:
            failures = []
            servers = self._servers
            refusal: AuthenticationError | None = None
            for index, server in enumerate(servers):
                try:
                    response = self._send(server, method, path, timeout, options)
                except (httpx.RequestError, httpx.InvalidURL) as error:
                    if (mistrust := _tls_failure(server, error)) is not None:
                        refusal = mistrust
                        continue
                    failures.append(self._describe_failure(server, error))
                    continue
                if response.status_code in _UNAVAILABLE:
                    failures.append(f"{server.url} ({_reason(response)})")
                    if self._retry_for_s and not unavailable:
                        log.warning("waiting up to %g s more for the heads: %s", self._retry_for_s, failures[-1])
                    unavailable = failures[-1]
                elif response.status_code == 401:
                    refusal = self._refusal(server)
                else:
                    self._servers = servers[index:] + servers[:index]
                    if response.status_code not in (200, allowed):
                        raise refused(response.status_code, _reason(response))
                    return response
            if refusal is not None and (not failures or not self._retry_for_s):
                raise refusal
            deadline = deadline or system.monotonic() + self._retry_for_s
            if system.monotonic() >= deadline:
                raise _not_found(failures, unavailable)
            time.sleep(RETRY_S)

    def _send(
        self, server: Server, method: str, path: str, timeout: httpx.Timeout, options: dict[str, Any]
    ) -> httpx.Response:
        token = self._given_token or server.present_token()
        if token and (server.url.startswith("http:") or "authorization" in self._http.headers):  # That is a proxy's.
            return self._sealed.request(server.url, token, method, path, timeout, **options)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return self._http.request(method, server.url + path, headers=headers, timeout=timeout, **options)

    def _describe_failure(self, server: Server, error: Exception) -> str:
        why = str(error) or type(error).__name__
        if isinstance(error, httpx.RemoteProtocolError | httpx.ReadError) and not self._retry_for_s:
            why = f"{why.rstrip('.')}; {NOT_HTTP}"
        return f"{server.url} ({why})"

    def _refusal(self, server: Server) -> AuthenticationError:
        what = "refused the token" if server.token or self._authorized else "needs the cluster's token"
        return AuthenticationError(
            f"the dashboard at {server.url} {what} (status 401): set FTRAY_TOKEN to the content of the file `token` in "
            "a head's session folder"
        )


def cluster_behind(address: str, root: str) -> ClusterAddress:
    """How to reach the heads of the dashboards at these URLs. Raises as `find_servers` and `Transport` do."""
    servers = find_servers(address, root)
    sessions = find_sessions(root)
    heads: list[str] = []
    if (session := next(filter(None, (session_serving(each.url, sessions) for each in servers)), None)) is None:
        transport = Transport(servers, {}, {}, True)
        server = transport.server
        heads = transport.heads
        # By token, not by address: behind a tunnel, the heads' ports may be those of another cluster here.
        session = next((each for each in sessions if each["token"] == server.token and not each.get("private")), None)
    if session is not None:
        return address_of_session(session)
    if not heads:
        raise ClusterNotFoundError(
            f"the dashboard at {server.url} names no head that other machines can reach: give a head's HOST:PORT, or "
            "run this on the dashboard's machine"
        )
    cluster = ClusterAddress(tuple(heads), bytes.fromhex(server.token), None, server.tls_dir, is_outside=True)
    with ClusterConnection(cluster) as connection:
        if why := connection.why_unreachable(CONNECT_TIMEOUT_S):
            raise ClusterNotFoundError(
                f"the dashboard at {server.url} responds, but its heads cannot be reached from here ({why}). Only "
                "`ftray job` needs the dashboard alone: open or forward a head's port too, and give its HOST:PORT"
            )
    return cluster


def _reason(response: httpx.Response) -> str:
    try:
        return str(response.json()["error"])
    except ValueError, KeyError, TypeError:
        return visible(response.text, 500)


def _not_found(failures: list[str], unavailable: str) -> ClusterNotFoundError:
    """`unavailable` is the last failure of a dashboard that has responded without its heads, if there was one."""
    if unavailable in failures:
        why = unavailable.replace(f". {MAJORITY_REMEDY}", "")
        return ClusterNotFoundError(f"a dashboard responds, but its heads do not: {why}. {MAJORITY_REMEDY}")
    return ClusterNotFoundError(
        f"no dashboard responds at {', '.join(failures)}: check the address, and that the heads are running"
    )


def _tls_failure(server: Server, error: BaseException | None) -> TlsError | None:
    """The error to raise if a request failed for a reason of TLS that a retry does not change."""
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    if isinstance(error, ssl.SSLCertVerificationError):
        from ftray.base.wire.tls_folder import reason_of, verification_failure

        unknown = f"its certificate is not trusted ({reason_of(error)}): set FTRAY_TLS_DIR to the cluster's TLS folder"
        why = verification_failure(error, server.tls_dir) if server.tls_dir else unknown
    elif error is not None and error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        why = "it does not use TLS: start its head with --tls-dir, or use http:// without --tls-dir and FTRAY_TLS_DIR"
    else:
        return None
    return TlsError(f"no secure connection to the dashboard at {server.url}: {why}")


def _tls(verify: str | bool, servers: list[Server]) -> ssl.SSLContext | bool:
    if isinstance(verify, str):
        return ssl.create_default_context(**{"capath" if os.path.isdir(verify) else "cafile": verify})  # type: ignore[arg-type]
    if verify and (tls_dir := next((each.tls_dir for each in servers if each.tls_dir), "")):
        from ftray.base.wire.tls_folder import trusting

        return trusting(tls_dir)
    if any(each.url.startswith("https:") for each in servers):
        return verify
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Loading certificates takes longer than a submission.
