"""The dashboard's guard and server, on a real socket, with routes that only echo."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPResponse
from types import SimpleNamespace

import httpx
import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocketDisconnect
from support.processes import wait_until

from ftray.base.wire import sealing
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.tokens import Tokens
from ftray.exceptions import GcsUnavailableError
from ftray.operations.admin import dashboard_client
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.dashboard_client import SealedClient
from ftray.operations.client.transport.admission import tunnel_key
from ftray.operations.dashboard import limits
from ftray.operations.dashboard.app import guarded_app
from ftray.operations.dashboard.credentials import SESSION_LIFETIME_S, TICKET_LIFETIME_S, Credentials
from ftray.operations.dashboard.replies import body_limit, int_param, json_body, json_reply
from ftray.operations.dashboard.routes import login
from ftray.operations.dashboard.server import PROBES, serve
from ftray.raylet.session import dashboard

TOKEN = bytes(range(32))
BEARER = {"authorization": f"Bearer {TOKEN.hex()}"}
WEBSOCKET = {
    "connection": "upgrade", "upgrade": "websocket", "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
}  # fmt: skip


async def echo(request):
    return json_reply({"body": await json_body(request), "n": int_param(request, "n", 1, 0, 9)})


@body_limit(4 * limits.BODY_BYTES_MAX)
async def upload(request):
    return json_reply(len(await request.body()))


def fail(request):
    raise GcsUnavailableError("no leader") if "gcs" in request.query_params else KeyError("secret")


async def talk(websocket):
    await websocket.accept()
    await websocket.close()


@contextmanager
def serving():
    listener = dashboard.listen("127.0.0.1", 0)
    started = threading.Event()
    scope = trio.CancelScope()
    port = listener.getsockname()[1]
    tokens = []
    with ClusterConnection(ClusterAddress(("unix:/nonexistent",), TOKEN)) as connection:
        routes = [
            *login.routes(connection), Route("/echo", echo, methods=["GET", "POST"]), Route("/fail", fail),
            Route("/upload", upload, methods=["PUT"]), WebSocketRoute("/talk", talk),
        ]  # fmt: skip

    async def run():
        tokens.append(trio.lowlevel.current_trio_token())
        started.set()
        with scope:
            app = guarded_app(routes, lambda: routes, connection.keyring, on_loopback=True, own_host="")
            await serve(app, listener)

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    started.wait()
    try:
        with listener, httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, verify=False) as client:
            yield client
            tokens[0].run_sync_soon(scope.cancel)
            thread.join()
    finally:
        if thread.is_alive():
            tokens[0].run_sync_soon(scope.cancel)
            thread.join()


@pytest.fixture
def client():
    with serving() as client:
        yield client


def connect(client):
    return socket.create_connection(("127.0.0.1", client.base_url.port), timeout=20)


def status_of(client, line, headers, body=b""):
    """Sends a request as it is, which may be incomplete."""
    lines = [f"{line} HTTP/1.1", f"host: 127.0.0.1:{client.base_url.port}", *map(": ".join, headers.items()), "", ""]
    with connect(client) as sock:
        sock.sendall("\r\n".join(lines).encode("latin-1") + body)
        with HTTPResponse(sock) as response:
            response.begin()
            return response.status


def log_in(client):
    reply = client.post("/api/login", json={"token": TOKEN.hex()})
    return reply, {"x-ftray-key": reply.json()["key"]}


def test_every_path_needs_the_token(client):
    assert client.get("/echo", headers=BEARER).json() == {"body": {}, "n": 1}
    assert client.get("/absent", headers=BEARER).json() == {"error": "there is no route GET '/absent'"}
    for path in ("/echo", "/absent", "/api/login", f"/echo?token={TOKEN.hex()}"):
        refused = client.get(path)
        assert refused.status_code == 401 and "needs the token" in refused.json()["error"]
    for wrong in ("Bearer", f"Bearer {TOKEN.hex()[:-1]}", f"Basic {TOKEN.hex()}", "Bearer \xe9"):
        assert status_of(client, "GET /echo", {"authorization": wrong}) == 401
    assert status_of(client, "GET /talk", WEBSOCKET) == 401
    assert status_of(client, "GET /talk", WEBSOCKET | BEARER) == 101


def test_a_session_needs_its_cookie_and_its_key(client):
    assert client.post("/api/login", json={"token": "00"}).status_code == 401
    assert client.post("/api/login", json={"ticket": ["x"]}).status_code == 401
    _, other_key = log_in(client)
    reply, key = log_in(client)
    cookie = reply.headers["set-cookie"]
    assert "HttpOnly" in cookie and "SameSite=strict" in cookie and TOKEN.hex() not in cookie + reply.text
    assert client.post("/echo", headers=key).status_code == 200
    assert [client.get("/echo", headers=each).status_code for each in ({}, other_key)] == [401, 401]
    assert status_of(client, "GET /talk", WEBSOCKET | key | {"cookie": cookie.partition(";")[0]}) == 401
    client.post("/api/logout", headers=key)
    assert client.get("/echo", headers=key).status_code == 401
    assert client.post("/api/login", json={"ticket": Credentials(TOKEN).ticket(time.time())}).status_code == 200


def test_other_origins_and_rebound_names_are_refused(client):
    _, key = log_in(client)
    port = client.base_url.port
    assert client.post("/echo", headers=key | {"origin": f"http://127.0.0.1:{port}"}).status_code == 200
    assert client.get("/echo", headers=BEARER | {"host": "localhost:9000"}).status_code == 200
    for foreign in (
        {"origin": f"http://127.0.0.1:{port + 1}"}, {"origin": "null"}, {"sec-fetch-site": "same-site"},
        {"sec-fetch-site": "cross-site", "sec-fetch-dest": "document"}, {"host": f"rebound.example:{port}"},
    ):  # fmt: skip
        for method, path in (("GET", "/echo"), ("POST", "/echo"), ("OPTIONS", "/echo"), ("POST", "/api/login")):
            refused = client.request(method, path, headers=key | foreign)
            assert refused.status_code == 403
            assert not any(name.startswith("access-control") for name in refused.headers)
    assert status_of(client, "GET /talk", WEBSOCKET | BEARER | {"origin": "http://other.example"}) == 403


def test_errors_are_json_and_every_response_has_the_security_headers(client):
    for reply, status, text in (
        (client.get("/echo"), 401, "token"),
        (client.get("/echo?n=10", headers=BEARER), 400, "n must be a whole number from 0 to 9"),
        (client.post("/echo", headers=BEARER, content=b"[" * 100_000), 400, "not valid JSON"),
        (client.post("/echo", headers=BEARER, content=b"[]"), 400, "must be a JSON object"),
        (client.get("/fail?gcs", headers=BEARER), 503, "no leader"),
        (client.get("/fail", headers=BEARER), 500, "failed with KeyError"),
    ):
        assert reply.status_code == status and text in reply.json()["error"]
        assert "default-src 'none'" in reply.headers["content-security-policy"]
        assert (reply.headers["x-frame-options"], reply.headers["x-content-type-options"]) == ("DENY", "nosniff")
    assert client.post("/echo", headers=BEARER, content=rb'{"a": "\ud800"}').json()["body"] == {"a": "\ud800"}


def test_large_requests_are_refused_without_waiting_for_their_bodies(client):
    assert status_of(client, "POST /echo", {"content-length": "10"}) == 401
    assert status_of(client, "POST /echo", BEARER | {"content-length": str(limits.BODY_BYTES_MAX + 1)}) == 413
    assert status_of(client, "POST /api/login", {"content-length": "5000"}) == 413
    assert status_of(client, "GET /echo?" + "a" * limits.URL_BYTES_MAX, BEARER) == 414
    assert status_of(client, "GET /echo", BEARER | {"x": "a" * limits.HEADER_BYTES_MAX}) == 431
    large = bytes(3 * limits.BODY_BYTES_MAX)
    assert client.put("/upload", headers=BEARER, content=large).json() == len(large)
    assert client.put("/upload", content=large).status_code == 401
    assert client.put("/upload", headers=BEARER, content=iter([large, large])).status_code == 413


def test_an_answer_before_the_end_of_the_body_says_that_the_connection_closes(client):
    assert client.put("/upload", content=b"unread").headers["connection"] == "close"
    assert "connection" not in client.put("/upload", headers=BEARER, content=b"read").headers


def test_a_stalled_body_and_an_unread_one_end_their_connections(monkeypatch):
    monkeypatch.setattr(limits, "STALL_S", 0.1)
    monkeypatch.setattr(limits, "LINGER_S", 0.0)
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 1)
    with serving() as client:
        assert status_of(client, "POST /echo", BEARER | {"content-length": "10"}) == 408
        parts = b"1\r\nx\r\n" * 200
        wait_until(lambda: status_of(client, "POST /echo", {"transfer-encoding": "chunked"}, parts) == 401)
        wait_until(lambda: status_of(client, "GET /echo", BEARER) == 200)


def test_connections_are_limited_and_garbage_ends_only_its_own(monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(limits, "IDLE_S", 3600.0)
    with serving() as client:
        with ExitStack() as stack:
            first, second, _ = (stack.enter_context(connect(client)) for _ in range(3))
            assert "3 connections" in client.get("/echo", headers=BEARER).json()["error"]
            first.sendall(b"\xff" * 100 + b"\r\n\r\n")
            second.sendall(b"GET / HTTP/1.1\r\nhost: x\r\nupgrade: h2c\r\nhttp2-settings: \xff\r\n\r\n")
            assert first.recv(12) == b"HTTP/1.1 400"
            second.recv(1)
        for _ in range(10):  # A closed connection frees its slot at once.
            wait_until(lambda: status_of(client, "GET /echo", BEARER) == 200)


def test_a_health_probe_is_not_refused_at_the_limit_of_connections(monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(limits, "IDLE_S", 3600.0)
    monkeypatch.setattr("ftray.operations.dashboard.server.PROBES", (b"GET /echo?n=1 ", *PROBES))
    monkeypatch.setattr("ftray.operations.dashboard.server.BUSY_LINGER_S", 20.0)
    with serving() as client, connect(client):
        assert status_of(client, "GET /echo", BEARER) == 503
        assert status_of(client, "GET /echo?n=1", BEARER) == 200
        assert status_of(client, "GET /api/local_raylet_healthz", BEARER) != 503


def test_tickets_and_cookies_expire_and_are_not_interchangeable():
    ours = Credentials(TOKEN)
    theirs = Credentials(bytes(32))
    ticket = ours.ticket(100)
    cookie = ours.cookie(100, b"n")
    assert ours.is_ticket(ticket, 99 + TICKET_LIFETIME_S) and not ours.is_ticket(ticket, 100 + TICKET_LIFETIME_S)
    assert ours.is_cookie(cookie, 99 + SESSION_LIFETIME_S) and not ours.is_cookie(cookie, 100 + SESSION_LIFETIME_S)
    assert not (ours.is_cookie(ticket, 0) or ours.is_ticket(cookie, 0) or theirs.is_ticket(ticket, 0))
    assert not ours.is_ticket("9" + ticket, 0)


@given(st.text(st.characters()))
def test_arbitrary_text_is_no_credential(text):
    ours = Credentials(TOKEN)
    assert not (ours.is_token(text) or ours.is_ticket(text, 0) or ours.is_cookie(text, 0) or ours.is_key(text, text))


def test_a_taken_default_port_is_skipped_and_a_taken_explicit_one_is_an_error(monkeypatch):
    with dashboard.listen("127.0.0.1", 0) as holder:
        port = holder.getsockname()[1]
        monkeypatch.setattr(dashboard, "DEFAULT_PORT", port)
        with dashboard.listen("127.0.0.1", None) as listener:
            assert listener.getsockname()[1] != port
        with pytest.raises(dashboard.DashboardPortError, match=f"port {port} of 127.0.0.1 is in use"):
            dashboard.listen("127.0.0.1", port)
    assert dashboard.url_of("0.0.0.0", 1, "fd00::5") == "http://[fd00::5]:1"


@pytest.mark.parametrize(("is_viewer", "last"), [(False, "send"), (True, "close")])
def test_only_a_viewers_websocket_ends_with_its_token(is_viewer, last):
    token = Tokens(TOKEN).of_viewers().new if is_viewer else TOKEN
    keyring = Keyring(TOKEN)
    sent = []

    async def tail(websocket):
        await websocket.accept()
        await websocket.send_text("before")
        keyring.adopt(Tokens(b"another", step=3))
        with suppress(WebSocketDisconnect):
            await websocket.send_text("after")

    async def receive():
        return {"type": "websocket.connect"}

    async def send(message):
        sent.append(message["type"].removeprefix("websocket."))

    routes = [WebSocketRoute("/api/jobs/{id:path}/logs/tail", tail)]
    scope = {"type": "websocket", "path": "/api/jobs/a/logs/tail", "raw_path": b"", "query_string": b""}
    scope["headers"] = [(b"authorization", f"Bearer {token.hex()}".encode())]
    trio.run(guarded_app(routes, lambda: routes, keyring, False, ""), scope, receive, send)
    assert sent == ["accept", "send", last]


def send_sealed(client, method, path, token=TOKEN, **options):
    url = str(client.base_url).rstrip("/")
    return SealedClient(client).request(url, token.hex(), method, path, httpx.Timeout(20), **options)


def test_a_sealed_request_has_the_rights_and_limits_of_a_plain_one(client):
    assert send_sealed(client, "POST", "/echo", json={"é": 1}, params={"n": 2}).json() == {"body": {"é": 1}, "n": 2}
    assert send_sealed(client, "GET", "/absent").status_code == 404
    assert send_sealed(client, "POST", "/echo", content=bytes(limits.BODY_BYTES_MAX + 1)).status_code == 413
    assert send_sealed(client, "GET", "/echo", token=bytes(32)).status_code == 401
    assert send_sealed(client, "POST", "/echo", token=Tokens(TOKEN).of_viewers().in_use, json={}).status_code == 403


@pytest.mark.parametrize("body", [b"", b"x" * 10, b"x" * 100_000, bytes(100)])
def test_a_body_that_is_not_sealed_is_refused(client, body):
    assert client.post(sealing.PATH, content=body).status_code == 401


def status_inside(client, head, body=b"{}", cut_bytes=0):
    sealer = sealing.Sealer(TOKEN.hex(), bytes(32))
    data = sealer.begin(head) + sealer.seal(body) + sealer.end()
    opener = sealing.Opener([TOKEN.hex()], sealer.salt)
    reply = client.post(sealing.PATH, content=data[: len(data) - cut_bytes])
    if reply.is_error:
        return reply.status_code
    opener.feed(reply.content)
    return msgspec.msgpack.decode(opener.head, type=sealing.ResponseHead).status


def test_a_recorded_request_cannot_be_sent_again(client):
    head = sealing.RequestHead("POST", "/echo", 2, time.time())
    assert [status_inside(client, head) for _ in range(2)] == [200, 409]
    old = msgspec.structs.replace(head, time_s=time.time() - sealing.AGE_S_MAX - 1)
    assert status_inside(client, old) == sealing.WRONG_TIME


def test_a_sealed_request_that_is_cut_off_has_no_effect(client):
    head = sealing.RequestHead("POST", "/echo", 2, time.time())
    assert status_inside(client, head, cut_bytes=1) in (400, 401)


def test_a_client_with_a_wrong_clock_learns_the_servers_time(client, monkeypatch):
    monkeypatch.setattr(dashboard_client, "time", SimpleNamespace(time=lambda: time.time() - 86_400))
    assert send_sealed(client, "POST", "/echo", json={}).status_code == 200


def test_a_wrong_path_in_the_address_is_named(client):
    with pytest.raises(httpx.DecodingError, match="check the address's path"):
        SealedClient(client).request(f"{client.base_url}/jobs", TOKEN.hex(), "GET", "/echo", httpx.Timeout(20))


def test_the_key_of_a_tunnel_opens_nothing_else(client):
    headers = {"authorization": f"Tunnel {tunnel_key(TOKEN)}"}
    assert status_of(client, "GET /echo", headers) == status_of(client, "GET /talk", WEBSOCKET | headers) == 401
