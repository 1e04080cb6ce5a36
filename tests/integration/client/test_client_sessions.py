"""A client of a real head: what crosses its connection, breaks of that connection, and the ends of its session."""

from __future__ import annotations

import enum
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.clients import Tunnel, check_all_drained, client_of, head_address, proxy_pid
from support.other_systems import run_as
from support.processes import is_running, wait_for_file, wait_until

import ftray
from ftray.base.wire import handshake
from ftray.base.wire.tokens import Tokens
from ftray.cluster_utils import Cluster
from ftray.exceptions import (
    AuthenticationError,
    ClientDisconnectedError,
    ClusterNotFoundError,
    GetTimeoutError,
    ProtocolVersionError,
)
from ftray.features.current_core import get_core
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.rotation import Rotation
from ftray.operations.client.transport import messages as m
from ftray.util import prefetch, state
from ftray.util.executor import FtrayExecutor
from ftray.util.placement_group import placement_group, remove_placement_group

MEMORY_BYTES = 128 << 20


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    config = {"client_memory_bytes_max": MEMORY_BYTES}
    with Cluster(1, 0, head_num_cpus=2, config=config, fsync=False, object_store_bytes=200 << 20) as started:
        yield started


@pytest.fixture
def tunnel(cluster: Cluster) -> Iterator[Tunnel]:
    with Tunnel(head_address(cluster)) as opened:
        yield opened


def remote(function, **options):
    """A lambda travels by value, so workers need not import this module."""
    return ftray.remote(function).options(**options).remote


def new_journal(**options):
    class Journal:
        def __init__(self):
            self.items = []

        def add(self, item):
            self.items.append(item)
            return len(self.items)

        def pid(self):
            return os.getpid()

    return ftray.remote(Journal).options(**options).remote()


class TestInOneSession:
    @pytest.fixture(scope="class")
    @staticmethod
    def tunnel(cluster: Cluster) -> Iterator[Tunnel]:
        with Tunnel(head_address(cluster)) as opened, client_of(cluster, opened.address):
            yield opened
            check_all_drained()

    def test_no_call_is_lost_or_repeated_if_the_connection_keeps_breaking(self, tunnel: Tunnel) -> None:
        journal = new_journal()
        tunnel.cut_after_bytes = 100_003
        data = os.urandom(250_000)
        counts = [journal.add.remote(bytes(300)) for _ in range(500)]
        items = remote(lambda: (yield from range(50)))()
        assert ftray.get(remote(lambda x: x[::-1])(data)) == data[::-1]
        assert ftray.get(counts) == list(range(1, 501))
        assert [ftray.get(ref) for ref in items] == list(range(50))
        assert tunnel.connections > 4
        tunnel.cut_after_bytes = float("inf")

    def test_work_goes_on_and_calls_return_without_a_connection(self, tunnel: Tunnel, tmp_path: Path) -> None:
        first = remote(wait_for_file)(tmp_path / "go")
        second = remote(lambda _: (tmp_path / "done").write_text("abc"))(first)
        ftray.nodes()  # The proxy has both calls once it has answered this.
        tunnel.cut()
        (tmp_path / "go").touch()
        wait_for_file(tmp_path / "done")
        third = new_journal().add.remote(remote(lambda x, y: x + len(y))(second, ftray.put(bytes(200_000))))
        wait_until(get_core().gcs.trouble)
        with pytest.raises(GetTimeoutError, match="the connection to the cluster is broken"):
            ftray.get(second, timeout=0)
        tunnel.is_open = True
        assert ftray.get([second, third]) == [3, 1]

    def test_a_repeated_argument_travels_once_and_unread_values_never(self, tunnel: Tunnel) -> None:
        before = tunnel.uploaded_bytes + tunnel.downloaded_bytes
        data = bytearray(1_000_000)
        copy = remote(lambda x: x)
        copies = [copy(data) for _ in range(5)]
        data[500_123] = 7
        copies.append(copy(data))
        ftray.wait(copies, num_returns=6)
        assert ftray.get(remote(lambda *each: [x[500_123] for x in each])(*copies)) == [0, 0, 0, 0, 0, 7]
        assert tunnel.uploaded_bytes + tunnel.downloaded_bytes - before < 2_100_000

    def test_large_arrays_arrive_aligned_and_too_large_ones_are_refused(self, tunnel: Tunnel) -> None:
        with pytest.raises(ValueError, match="a client can send values of up to 67,108,864 bytes"):
            ftray.put(bytes(MEMORY_BYTES))
        for count in (20_000, 1_200_000):
            value = ftray.get(ftray.put(np.arange(count)))
            assert (value == np.arange(count)).all()
            assert value.ctypes.data % 64 == 0 and not value.flags.writeable

    def test_output_and_unread_errors_arrive(self, tunnel: Tunnel, capsys, caplog) -> None:
        with pytest.raises(KeyError):
            ftray.get(remote(lambda: {}["read"])())
        remote(lambda: print("from afar") or 1 / 0)()
        wait_until(lambda: "from afar" in capsys.readouterr().out)
        wait_until(lambda: "ZeroDivisionError" in caplog.text)
        assert "KeyError" not in caplog.text

    def test_groups_and_the_state_of_the_cluster(self, tunnel: Tunnel) -> None:
        group = placement_group([{"CPU": 1}], name=enum.StrEnum("OnlyHere", "team").team)
        in_group = remote(lambda _: ftray.get_runtime_context().get_placement_group_id(), placement_group=group)
        assert ftray.get(in_group(group.ready())) == group.id
        assert [each.state for each in state.list_placement_groups()] == ["CREATED"]
        assert state.list_tasks() and state.list_logs(node_id=ftray.nodes()[0]["NodeID"])
        remove_placement_group(group)
        ref = ftray.put(bytes(200_000))
        prefetch(ref).result()
        assert ftray.experimental.get_object_locations([ref])[ref]["node_ids"] == [ftray.nodes()[0]["NodeID"]]

    @pytest.mark.slow
    @pytest.mark.waits
    def test_a_connection_that_falls_silent_is_replaced(self, tunnel: Tunnel) -> None:
        before = tunnel.connections
        tunnel.fall_silent()
        assert ftray.get(new_journal().add.remote(0)) == 1
        assert tunnel.connections == before + 1

    @pytest.mark.slow
    @pytest.mark.long
    def test_a_timeout_says_why_the_cluster_waits(self, tunnel: Tunnel) -> None:
        holder = new_journal(num_cpus=2)
        ftray.get(holder.pid.remote())
        with pytest.raises(GetTimeoutError, match="CPU"):
            ftray.get(remote(lambda: 1)(), timeout=2.5)


def test_a_client_is_told_why_it_is_refused(cluster: Cluster, tunnel: Tunnel, monkeypatch) -> None:
    def check(kind: type[Exception], text: str, **arguments) -> None:
        with pytest.raises(kind, match=text):
            ftray.init(tunnel.address, **arguments)
        assert not ftray.is_initialized()

    monkeypatch.delenv("FTRAY_TOKEN", raising=False)
    check(AuthenticationError, "needs FTRAY_TOKEN")
    monkeypatch.setenv("FTRAY_TOKEN", "ab" * 32)
    check(AuthenticationError, "token does not match")
    monkeypatch.setenv("FTRAY_TOKEN", Tokens(bytes.fromhex(cluster.token)).of_viewers().in_use.hex())
    check(AuthenticationError, "viewer")
    monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
    check(ValueError, "describe a new node", num_cpus=1)
    with pytest.raises(ValueError, match="a client cannot have a trace"):
        ftray.init(f"ftray+http://{cluster.address}", trace=True)
    with monkeypatch.context() as patch:
        patch.setattr(handshake, "RELEASE", b"9.9")
        check(ProtocolVersionError, f"the node at that address runs ftray {ftray.VERSION}, but this process runs 9.9")
    monkeypatch.setattr(handshake, "PYTHON_MINOR", 99)
    check(ProtocolVersionError, f"runs Python 3.99, but the cluster runs Python 3.{sys.version_info.minor}")
    tunnel.cut()
    check(ClusterNotFoundError, "must lead to the port of a running head")


@pytest.mark.heavy
@pytest.mark.parametrize(
    "cause", ["grace time of 0.2 s", "killed by signal 9", pytest.param("its job was stopped", marks=pytest.mark.long)]
)
def test_the_end_of_a_session_is_explained_and_frees_everything(cluster: Cluster, tunnel: Tunnel, cause: str) -> None:
    settings = {"client_grace_ms": 200} if "grace" in cause else {}
    with client_of(cluster, tunnel.address, _system_config=settings):
        journal = new_journal(num_cpus=2)
        pids = [proxy_pid(), ftray.get(journal.pid.remote())]
        stored = ftray.put(bytes(200_000))
        pending = remote(lambda: 1)()
        if settings:
            tunnel.cut()
        else:
            os.kill(pids[0], signal.SIGKILL if "killed" in cause else signal.SIGTERM)
        for use in (lambda: ftray.get(pending), lambda: ftray.get(stored), journal.pid.remote, ftray.nodes):
            with pytest.raises(ClientDisconnectedError, match=cause):
                use()
        wait_until(lambda: not any(map(is_running, pids)))
    wait_until(lambda: not cluster.ask_head(0, "memory")["objects"])


@pytest.mark.heavy
def test_a_client_that_holds_too_much_loses_only_its_own_session(cluster: Cluster) -> None:
    with client_of(cluster), pytest.raises(ClientDisconnectedError, match="client_memory_bytes_max"):
        data = bytes(100_000)
        held = []
        while len(held) < 10 * MEMORY_BYTES // len(data):
            held.append(ftray.put(data))
    with client_of(cluster):
        assert ftray.get(remote(lambda: 1)()) == 1


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("frame", "text"),
    [
        (m.PREFIX.pack(1, 1 << 40), "over the limit"),
        pytest.param(m.PREFIX.pack(1, 0) + b"\xc1", "cannot be decoded", marks=pytest.mark.long),
        pytest.param(m.frame_start(m.Fetch(b"none"), 0), "failed with KeyError", marks=pytest.mark.long),
    ],
    ids=["huge", "garbage", "unknown"],
)
def test_a_bad_message_ends_the_session_with_its_reason(cluster: Cluster, frame: bytes, text: str) -> None:
    with client_of(cluster), pytest.raises(ClientDisconnectedError, match=text):
        channel = get_core().runtime.proxy.channel
        with channel.lock:
            channel.stream.write(frame)
        ftray.nodes()


@pytest.mark.heavy
def test_output_for_a_client_that_does_not_read_is_dropped(cluster: Cluster, tmp_path: Path, capsys) -> None:
    def chatter() -> None:
        wait_for_file(tmp_path / "go")
        for _ in range(6_000):
            print("x" * 4_000)
        (tmp_path / "done").touch()

    with client_of(cluster):
        ref = remote(chatter)()
        proxy = psutil.Process(proxy_pid())
        before = proxy.memory_info().rss
        with get_core().runtime.lock:  # This stops the client's thread.
            (tmp_path / "go").touch()
            wait_for_file(tmp_path / "done")
            assert proxy.memory_info().rss - before < 12 << 20
        ftray.get(ref)
    assert "lines of worker output were dropped" in capsys.readouterr().err


PORTABLE_PROGRAM = """
import asyncio, signal, sys, threading
import ftray
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.rotation import Rotation
from ftray.util.executor import FtrayExecutor

ftray.init(sys.argv[1], runtime_env={"working_dir": ".", "env_vars": {"COLOUR": "red"}})

@ftray.remote
class Reader:
    def lines(self):
        import os
        yield open("data.txt").read()
        yield os.environ["COLOUR"] * 200_000

    def hang(self):
        threading.Event().wait()

async def read(reader):
    return [(await ref)[:3] async for ref in reader.lines.remote()]

reader = Reader.remote()
assert asyncio.run(read(reader)) == ["abc", "red"]
with FtrayExecutor() as executor:
    assert list(executor.map(len, [bytes(300_000), "a"])) == [300_000, 1]
try:
    threading.Timer(0.05, signal.raise_signal, [signal.SIGINT]).start()
    ftray.get(reader.hang.remote())
except KeyboardInterrupt:
    print(ftray.cluster_resources()["CPU"])
"""


@pytest.mark.heavy
@pytest.mark.cold_starts
@pytest.mark.parametrize("system", ["windows", pytest.param("macos", marks=pytest.mark.long)])
def test_a_client_needs_nothing_of_linux(cluster: Cluster, tunnel: Tunnel, tmp_path: Path, system: str) -> None:
    (tmp_path / "data.txt").write_text("abc")
    environ = {**os.environ, "FTRAY_TOKEN": cluster.token}
    tunnel.cut_after_bytes = 400_000
    assert run_as(system, PORTABLE_PROGRAM, tunnel.address, env=environ, cwd=tmp_path).stdout == "2.0\n"


@pytest.mark.heavy
@pytest.mark.parametrize(("arguments", "count"), [(["--size", "a b"], 3), (["x"] * 100_000, 1)], ids=["usual", "long"])
def test_workers_get_the_command_line_of_a_client(cluster: Cluster, monkeypatch, arguments, count) -> None:
    argv = ["job.py", *arguments]
    monkeypatch.setattr(sys, "argv", argv)
    with client_of(cluster):
        assert ftray.get(remote(lambda: sys.argv)()) == argv[:count]


@pytest.mark.heavy
def test_the_workers_of_a_clients_executor_end_with_it(cluster: Cluster) -> None:
    with client_of(cluster):
        for _ in range(2):
            with FtrayExecutor(1) as executor:
                pid = executor.submit(os.getpid).result()
            wait_until(lambda pid=pid: not is_running(pid))


@pytest.mark.heavy
def test_rays_scheme_works_under_the_alias(cluster: Cluster, tunnel: Tunnel, tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(
        f"import ray\nray.init('ray://127.0.0.1:{tunnel.port}')\n"
        "print(ray.get(ray.remote(lambda: __import__('ray').is_initialized()).remote()))"
    )
    command = [sys.executable, "-m", "ftray.cli", "run", str(script)]
    assert subprocess.check_output(command, env={**os.environ, "FTRAY_TOKEN": cluster.token}, text=True) == "True\n"
    assert tunnel.connections == 1


@pytest.mark.slow
def test_a_client_resumes_after_a_rotation_of_the_token() -> None:
    with Cluster(1, 0, head_num_cpus=1, fsync=False) as own, Tunnel(head_address(own)) as tunnel:
        with client_of(own, tunnel.address):
            journal = new_journal()
            head = ClusterAddress((f"tcp:{head_address(own)}",), bytes.fromhex(own.token))
            with ClusterConnection(head) as connection:
                rotation = Rotation(connection)
                rotation.switch()
                rotation.retire()
            wait_until(lambda: rotation.tokens.new in get_core().runtime.proxy.dialler._tokens)
            tunnel.cut()
            tunnel.is_open = True
            assert ftray.get(journal.add.remote("a")) == 1
            assert tunnel.connections > 1


@pytest.mark.slow
def test_a_program_with_checkpoints_still_joins_as_a_driver(cluster: Cluster, tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
    with ftray.init(f"ftray://{head_address(cluster)}", checkpoint_dir=tmp_path):
        assert ftray.get(remote(lambda: 7, checkpoint=True)()) == 7
    assert "joins as a driver" in caplog.text


@pytest.mark.slow
def test_results_of_a_lost_node_are_rebuilt_and_a_second_client_is_refused() -> None:
    with Cluster(1, 0, head_num_cpus=0, fsync=False, config={"clients_max": 1}) as own:
        node = own.add_node(1)
        with client_of(own):
            data = remote(lambda: os.urandom(1_000_000))()
            start = remote(lambda x: x[:8])(data)
            ftray.wait([data, start], num_returns=2)
            own.remove_node(node, allow_graceful=False)
            own.add_node(1)
            assert ftray.get(data)[:8] == ftray.get(start)
            program = f"import ftray; ftray.init('ftray://{head_address(own)}')"
            variables = {**os.environ, "FTRAY_TOKEN": own.token}
            second = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True)
            assert "limit of 1 clients" in second.stderr


@pytest.mark.slow
def test_a_client_is_told_that_its_head_stops() -> None:
    with Cluster(1, 0, head_num_cpus=1, fsync=False) as own, client_of(own):
        ftray.get(remote(lambda: 1)())
        endless = remote(lambda: signal.pause())()
        own.stop_head(0, signal.SIGINT)
        with pytest.raises(ClientDisconnectedError):
            ftray.get(endless, timeout=30)


@pytest.mark.slow
def test_init_replaces_a_session_that_has_ended_while_the_client_was_away(cluster: Cluster, tunnel: Tunnel) -> None:
    with client_of(cluster, tunnel.address):
        pid = proxy_pid()
        tunnel.cut()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not is_running(pid))
        tunnel.is_open = True
        with ftray.init(tunnel.address, ignore_reinit_error=True):
            assert proxy_pid() != pid
