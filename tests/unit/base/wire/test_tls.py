"""TLS on real loopback sockets: folders of certificates, the socket wrapper, links and handovers."""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives import serialization
from support.certificates import made, redated

from ftray.base.config import Config
from ftray.base.wire import tls_folder as folders
from ftray.base.wire.handover import Arrivals, Handover
from ftray.base.wire.handshake import ANY_CLUSTER, ROLE_PEER
from ftray.base.wire.messages import ToolQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.tls_folder import DAY_S, TlsFolder
from ftray.base.wire.tls_socket import TlsSocket
from ftray.cli import main
from ftray.exceptions import AuthenticationError, TlsError

TOKEN = b"t" * 32
PROCESS = b"p" * 16


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> str:
    return made(tmp_path_factory.mktemp("tls") / "ours")


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> str:
    return made(tmp_path_factory.mktemp("tls") / "foreign")


@pytest.fixture
def copy(ours: str, tmp_path: Path) -> Path:
    return Path(shutil.copytree(ours, tmp_path / "copy"))


def certs(*words: object) -> tuple[int, dict[str, Any]]:
    result = CliRunner().invoke(main, ["certs", *map(str, words), "--json"])
    return result.exit_code, json.loads(result.stdout)


class TestCommands:
    def test_create_writes_private_files_and_keeps_the_key_of_the_ca_apart(self, tmp_path: Path) -> None:
        code, answer = certs("create", tmp_path / "tls", "--host", "Büro.example", "--host", "10.0.0.5")
        assert code == 0
        assert {"xn--bro-hoa.example", "10.0.0.5", "localhost"} <= set(answer["certificate"]["hosts"])
        modes = {str(each.relative_to(tmp_path)): each.stat().st_mode & 0o777 for each in tmp_path.rglob("*")}
        assert modes == {
            "tls": 0o700,
            **dict.fromkeys(("tls.ca.key", "tls/ca.crt", "tls/tls.crt", "tls/tls.key"), 0o600),
        }

    def test_create_overwrites_nothing(self, copy: Path) -> None:
        (copy / "ca.crt").unlink()
        before = {each: each.read_bytes() for each in copy.parent.rglob("*.*")}
        code, answer = certs("create", copy)
        assert (code, "exists already" in answer["error"]) == (1, True)
        assert {each: each.read_bytes() for each in copy.parent.rglob("*.*")} == before

    @pytest.mark.parametrize("option", ["--host=https://a", "--host=a:80", "--host=", "--days=0", "--days=999999999"])
    def test_a_bad_option_writes_nothing(self, option: str, tmp_path: Path) -> None:
        assert certs("create", tmp_path / "tls", option)[0] == 2
        assert not list(tmp_path.iterdir())

    def test_renew_repairs_an_expired_folder(self, ours: str, foreign: str, tmp_path: Path) -> None:
        folder = redated(ours, tmp_path / "old", -2 * DAY_S, -DAY_S)
        assert "expired on" in certs("show", folder)[1]["error"]
        assert "--ca-key" in certs("renew", folder)[1]["error"]
        assert "is not the key of the CA" in certs("renew", folder, "--ca-key", f"{foreign}.ca.key")[1]["error"]
        code, answer = certs("renew", folder, "--ca-key", f"{ours}.ca.key", "--host", "more", "--days", 3)
        assert (code, "expires on" in answer["warning"]) == (0, True)
        assert {"localhost", "more"} <= set(answer["certificate"]["hosts"])
        assert answer["ca"] == certs("show", ours)[1]["ca"]

    def test_a_strict_client_that_checks_names_accepts_the_certificate(self, ours: str) -> None:
        client = ssl.create_default_context(cafile=f"{ours}/ca.crt")
        client.verify_flags |= ssl.VERIFY_X509_STRICT
        up = ssl.MemoryBIO()
        down = ssl.MemoryBIO()
        browser = client.wrap_bio(down, up, server_hostname="127.0.0.1")
        for end in (browser, folders.load(ours).https.wrap_bio(up, down, server_side=True)):
            with pytest.raises(ssl.SSLWantReadError):
                end.do_handshake()
        browser.do_handshake()


class TestFolders:
    @pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
    def test_files_work_as_editors_save_them(self, encoding: str, copy: Path) -> None:
        for path in copy.iterdir():
            path.write_text(f"{path.read_text()}für den Cluster", encoding, newline="\r\n")
        assert TlsFolder(str(copy)).expiry_warning(time.time()) == ""

    @pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
    @pytest.mark.parametrize("fault", ["missing", "empty", "cut", "damaged", "binary", "pipe", "foreign"])
    def test_an_unusable_file_is_named(self, name: str, fault: str, copy: Path, foreign: str) -> None:
        path = copy / name
        data = (copy / name).read_bytes()
        path.unlink()
        if fault == "pipe":
            os.mkfifo(path)
        elif fault != "missing":
            lines = data.splitlines(keepends=True)
            damaged = b"".join(lines[:1] + lines[2:])
            other = Path(foreign, name).read_bytes()
            faults = {"empty": b"", "cut": data[:99], "damaged": damaged, "binary": b"0\x82\x81", "foreign": other}
            path.write_bytes(faults[fault])
        with pytest.raises(TlsError, match=str(path)):
            folders.load(str(copy))

    def test_an_encrypted_key_is_refused_without_a_prompt(self, copy: Path) -> None:
        key = serialization.load_pem_private_key((copy / "tls.key").read_bytes(), None)
        form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        (copy / "tls.key").write_bytes(key.private_bytes(*form, serialization.BestAvailableEncryption(b"secret")))
        with pytest.raises(TlsError, match="is encrypted"):
            folders.load(str(copy))

    def test_a_certificate_of_the_future_points_at_the_clock(self, ours: str, tmp_path: Path) -> None:
        with pytest.raises(TlsError, match=r"not yet valid.*clock"):
            folders.load(redated(ours, tmp_path, DAY_S, 2 * DAY_S))

    def test_new_files_are_used_once_they_fit_each_other(self, copy: Path, foreign: str) -> None:
        folder = TlsFolder(str(copy))
        first = folder.contexts()
        for name in ("tls.key", "tls.crt", "ca.crt"):
            assert folder.contexts() is first
            os.replace(shutil.copy(Path(foreign, name), copy / "new"), copy / name)
        assert folder.contexts() is not first


@pytest.mark.parametrize("into", [False, True])
def test_a_stream_survives_partial_writes_and_reads(into: bool, ours: str) -> None:
    chance, (left, right) = random.Random(1), socket.socketpair()
    with left, right:
        left.setblocking(False)
        right.setblocking(False)
        left.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 5000)
        sender = TlsSocket(left, ours)
        receiver = TlsSocket(right, ours, session_dir="")
        data = chance.randbytes(600_000)
        queued = 1
        received = bytearray()
        out = bytearray(data[:1])
        for _ in range(100_000):
            with contextlib.suppress(BlockingIOError):
                del out[: sender.send(out)]
            with contextlib.suppress(BlockingIOError):
                sender.recv(65536)
            with contextlib.suppress(BlockingIOError):
                view = memoryview(bytearray(chance.choice((1, 100, 20_000))))
                received += view[: receiver.recv_into(view)] if into else receiver.recv(len(view))
            assert into or not receiver.buffered
            if received:
                more = data[queued : queued + chance.choice((0, 10, 30_000))]
                out += more
                queued += len(more)
            if len(received) == len(data):
                break
        assert (received, out) == (data, b"")


@pytest.mark.parametrize("into", [False, True])
def test_the_failure_of_another_tls_socket_in_the_thread_breaks_no_link(into: bool, ours: str) -> None:
    left, right = socket.socketpair()
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as thread:
        accepted = thread.submit(folders.load(ours).https.wrap_socket, far, server_side=True)
        broken = ssl.create_default_context(cafile=f"{ours}/ca.crt").wrap_socket(near, server_hostname="localhost")
        accepted.result().close()
    with left, right, broken:
        left.setblocking(False)
        right.setblocking(False)
        sender = TlsSocket(left, ours)
        receiver = TlsSocket(right, ours, session_dir="")
        sender.send(b"first")
        for end in (receiver, sender, receiver, sender):
            with contextlib.suppress(BlockingIOError):
                end.recv(65536)
        sender.send(b"second")
        record = right.recv(100)
        with pytest.raises(OSError):
            broken.send(b"lost")
        view = memoryview(bytearray(100))
        left.send(record[:10])
        with pytest.raises(BlockingIOError):
            receiver.recv_into(view) if into else receiver.recv(100)
        left.send(record[10:])
        assert receiver.recv(100) == b"second"
        with pytest.raises(ssl.SSLError):  # This clears the thread's errors, for the next tests.
            ssl.create_default_context().set_ciphers("none")


class Ends:
    """Reactors in one thread, and the handler of all their links."""

    def __init__(self) -> None:
        self.reactors: list[Reactor] = []
        self.events: list[Any] = []

    def reactor(self, tls_dir: str, token: bytes = TOKEN) -> Reactor:
        self.reactors.append(Reactor(Config(), token, ANY_CLUSTER, tls_dir=tls_dir))
        return self.reactors[-1]

    def on_message(self, link: Link, message: object, payload: bytes | bytearray) -> None:
        self.events.append(bytes(payload))

    def on_closed(self, link: Link, reason: str) -> None:
        self.events.append(link.error or reason)

    def run(self, done: Callable[[], object] | None = None) -> Any:
        deadline = time.monotonic() + 30
        while not (done() if done else self.events):
            assert time.monotonic() < deadline
            for reactor in self.reactors:
                reactor.flush_dirty()
                reactor.poll(0.001)
        assert not any(each.handler_errors for each in self.reactors)
        return None if done else self.events.pop(0)

    def send(self, client: Reactor, server: Reactor, payload: bytes = b"hello") -> Any:
        endpoint = server.listen("tcp:127.0.0.1:0", lambda link: self)
        client.connect(endpoint, ROLE_PEER, self).send(ToolQuery(1, "", {}), payload)
        return self.run()

    def dial(self, client: Reactor, tls_dir: str, socket_of: Callable[[bytes], str]) -> Any:
        node = self.reactor(tls_dir)
        handover = Handover(node, socket_of, lambda process: False)
        endpoint = node.listen("tcp:127.0.0.1:0", handover.accept)
        link = client.dial(
            endpoint, ROLE_PEER, self, lambda _, why, refused: self.events.append((why, refused)), PROCESS
        )
        link.send(ToolQuery(1, "", {}), b"hello")
        with contextlib.closing(handover):
            return self.run()


@pytest.fixture
def ends() -> Iterator[Ends]:
    ends = Ends()
    yield ends
    for reactor in ends.reactors:
        reactor.close()


class TestLinks:
    def test_a_large_message_arrives(self, ends: Ends, ours: str) -> None:
        payload = os.urandom(8 << 20)
        assert ends.send(ends.reactor(ours), ends.reactor(ours), payload) == payload

    def test_the_token_is_still_needed(self, ends: Ends, ours: str) -> None:
        assert type(ends.send(ends.reactor(ours, b"other"), ends.reactor(ours))) is AuthenticationError

    @pytest.mark.parametrize(
        ("client", "server", "words"),
        [
            ("ours", "none", "it does not use TLS"),
            ("none", "ours", "but this side has none"),
            ("foreign", "ours", "is not from the CA in"),
            ("trusting", "ours", "it refuses the TLS certificate"),
            ("missing", "ours", "cannot read"),
        ],
    )
    def test_the_client_learns_why_it_fails(
        self, client: str, server: str, words: str, ends: Ends, ours: str, foreign: str, tmp_path: Path
    ) -> None:
        trusting = Path(shutil.copytree(foreign, tmp_path / "trusting"))
        (trusting / "ca.crt").write_text(Path(ours, "ca.crt").read_text() + Path(foreign, "ca.crt").read_text())
        named = {"ours": ours, "foreign": foreign, "none": "", "trusting": str(trusting), "missing": str(tmp_path)}
        error = ends.send(ends.reactor(named[client]), ends.reactor(named[server]))
        assert isinstance(error, TlsError)
        assert words in str(error)

    def test_a_client_without_a_certificate_is_refused(self, ends: Ends, ours: str, copy: Path) -> None:
        folder = folders.tls_folder(str(copy))
        contexts = folder.contexts()._replace(client=folders.trusting(ours))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(folder, "contexts", lambda: contexts)
            assert "certificate required" in str(ends.send(ends.reactor(str(copy)), ends.reactor(ours)))

    @pytest.mark.slow
    @pytest.mark.parametrize("side", ["client", "server"])
    def test_a_certificate_expires_in_use_and_is_renewed(self, side: str, ends: Ends, ours: str, copy: Path) -> None:
        folder = folders.tls_folder(redated(ours, copy, -60, 4))
        expires_s = folder.contexts().expires_s
        client, server = (ends.reactor(str(copy) if side == each else ours) for each in ("client", "server"))
        time.sleep(max(0, expires_s + 1 - time.time()))
        assert "expired on" in folder.expiry_warning(time.time())
        assert "expired" in str(ends.send(client, server))
        assert certs("renew", copy, "--ca-key", f"{ours}.ca.key")[0] == 0
        assert ends.send(client, server) == b"hello"


class TestHandover:
    def process(self, ends: Ends, tls_dir: str, worker_id: bytes) -> str:
        reactor = ends.reactor(tls_dir)
        return reactor.listen(f"unix:\0{os.urandom(8).hex()}", Arrivals(reactor, lambda _: ends, worker_id).accept)

    def test_the_process_gets_a_session_of_its_own(self, ends: Ends, ours: str) -> None:
        endpoint = self.process(ends, ours, PROCESS)
        assert ends.dial(ends.reactor(ours), ours, lambda _: endpoint) == b"hello"

    def test_another_process_refuses_the_connection(self, ends: Ends, ours: str) -> None:
        endpoint = self.process(ends, ours, b"q" * 16)
        assert ends.dial(ends.reactor(ours), ours, lambda _: endpoint)[1] is False

    def test_only_a_node_of_the_cluster_proves_a_death(self, ends: Ends, ours: str, foreign: str) -> None:
        assert ends.dial(ends.reactor(ours), ours, lambda _: "") == ("its node reports that it has exited", True)
        for tls_dir in (foreign, ""):
            assert ends.dial(ends.reactor(ours), tls_dir, lambda _: "")[1] is False

    def test_a_stranger_never_reaches_a_process(self, ends: Ends, ours: str, foreign: str) -> None:
        asked: list[bytes] = []
        for client in (ends.reactor(foreign), ends.reactor(""), ends.reactor(ours, b"other")):
            ends.dial(client, ours, lambda process: asked.append(process) or "")
        assert not asked
