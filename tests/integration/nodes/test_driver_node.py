"""A program on a machine without a node joins its cluster through a private node."""

from __future__ import annotations

import signal
import socket
import tempfile

import pytest
from support.machines import network
from support.processes import Driver, run_driver, wait_until

import ftray
from ftray.base.wire.placement import is_driver_node
from ftray.cluster_utils import Cluster
from ftray.exceptions import AuthenticationError, ClusterNotFoundError, FtrayError
from ftray.gcs.state.tables import JobState, NodeState, Table
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.history import incidents, read_history
from ftray.operations.admin.state import ClusterState


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=1, num_cpus=3) as made:
        yield made


@pytest.fixture
def elsewhere(cluster, monkeypatch):
    """The environment of a machine that has the address and the token, and no session."""
    with tempfile.TemporaryDirectory(prefix="ftray-", dir="/tmp") as root:
        environ = {**cluster.environ, "FTRAY_SESSION_ROOT": root}
        for name, value in environ.items():
            monkeypatch.setenv(name, value)
        yield environ


def connect(cluster):
    return ClusterConnection(ClusterAddress((f"tcp:{cluster.address}",), bytes.fromhex(cluster.token)))


def read(cluster, table):
    with connect(cluster) as connection:
        return connection.read_all(table)


def exits_of_private_nodes(cluster):
    nodes = [node for node in read(cluster, Table.NODES).values() if is_driver_node(node.labels)]
    return {node.cause.reason.removeprefix("drained: ") if node.state is NodeState.DEAD else "alive" for node in nodes}


def test_work_runs_on_the_cluster_and_held_objects_outlive_the_program(cluster, elsewhere):
    code = """
    session = ftray.init(namespace="team")
    assert ftray.cluster_resources()["CPU"] == 3
    assert [node["Resources"] for node in ftray.nodes() if node["NodeID"] == session.node_id] == [{}]

    @ftray.remote(num_cpus=0, scheduling_strategy="SPREAD")
    def where(data):
        print("read", len(data))
        return ftray.get_runtime_context().get_node_id()

    @ftray.remote(num_cpus=0)
    class Keeper:
        def keep(self, refs):
            self.refs = refs
            return ftray.get_runtime_context().get_node_id()

        def size(self):
            return len(ftray.get(self.refs[0]))

    keeper = Keeper.options(name="keeper", lifetime="detached").remote()
    places = [keeper.keep.remote([ftray.put(bytes(3_000_000))]), *(where.remote(bytes(500_000)) for _ in range(3))]
    assert session.node_id not in ftray.get(places)
    """
    with run_driver(code, env=elsewhere) as driver:
        assert "read 500000" in driver.out and driver.err == ""
    assert exits_of_private_nodes(cluster) == {"its program has ended"}
    with connect(cluster) as connection:
        assert incidents(read_history(connection)) == []
        assert len(ClusterState(connection).list("nodes")["rows"]) == 2
    with cluster.connect(namespace="team"):
        assert ftray.get(ftray.get_actor("keeper").size.remote(), timeout=20) == 3_000_000
        assert len(ftray.nodes()) == 2


def test_work_that_selects_the_private_node_by_its_id_runs_there(cluster, elsewhere):
    def here(*_):
        return ftray.get_runtime_context().get_node_id()

    with ftray.init() as session:
        options = {"num_cpus": 0, "label_selector": {"ray.io/node-id": session.node_id}}
        actor = ftray.remote(**options)(type("Here", (), {"here": here})).remote()
        refs = [actor.here.remote(), ftray.remote(**options)(here).remote()]
        assert ftray.get(refs, timeout=30) == [session.node_id] * 2


def test_a_detached_actor_creates_detached_work_after_its_job(cluster, elsewhere):
    code = """
    ftray.init(namespace="team")

    @ftray.remote(lifetime="detached", num_cpus=0)
    class Parent:
        def ping(self):
            return 1

        def create(self):
            doomed = Parent.remote()
            ftray.kill(doomed)
            child = Parent.options(name="child").remote()
            group = ftray.util.placement_group([{"CPU": 0.1}], name="group", lifetime="detached")
            return ftray.get([child.ping.remote(), ftray.remote(len).remote("ab")]), group.wait()

    ftray.get(Parent.options(name="parent").remote().ping.remote())
    """
    with run_driver(code, env=elsewhere):
        pass
    wait_until(lambda: all(job.state is JobState.FINISHED for job in read(cluster, Table.JOBS).values()))
    with cluster.connect(namespace="team"):
        assert ftray.get(ftray.get_actor("parent").create.remote(), timeout=20) == ([1, 2], True)
        actors = [x for x in read(cluster, Table.ACTORS).values() if x.class_name == "Parent"]
        assert sorted(x.name for x in actors if x.state.name != "DEAD") == ["child", "parent"]
        ftray.kill(ftray.get_actor("parent"))
        assert ftray.get(ftray.get_actor("child").ping.remote(), timeout=20) == 1
        group = ftray.util.get_placement_group("group")
        assert group.wait()
        ftray.util.remove_placement_group(group)


@pytest.mark.slow
def test_each_program_has_its_own_node_which_leaves_after_sigkill(cluster, elsewhere):
    with Driver("say('node', ftray.init().node_id); time.sleep(600)", elsewhere) as driver:
        first = driver.wait_for("node ")
        with ftray.init() as session:
            assert session.node_id != first
            driver.signal(signal.SIGKILL)
            driver.check_clean()
            assert ftray.get(ftray.remote(len).remote("ab")) == 2
    assert exits_of_private_nodes(cluster) == {"its program has ended"}
    (job,) = [job for job in read(cluster, Table.JOBS).values() if job.node_id.hex() == first]
    assert job.state is JobState.FINISHED and job.cause.what != "node"


@pytest.mark.parametrize(
    ("name", "value", "kind", "text"),
    [
        ("FTRAY_TOKEN", "", ClusterNotFoundError, "FTRAY_TOKEN is not set"),
        ("FTRAY_TOKEN", "words", ValueError, "not hexadecimal"),
        ("FTRAY_NODE_PORT", "70000", ValueError, "FTRAY_NODE_PORT must be"),
        ("FTRAY_NODE_ADVERTISE", "host:x", ValueError, "FTRAY_NODE_ADVERTISE"),
        ("FTRAY_TOKEN", "00" * 32, AuthenticationError, "set FTRAY_TOKEN"),
        pytest.param("FTRAY_ADDRESS", "127.0.0.1:{taken}", ClusterNotFoundError, "no leading", marks=pytest.mark.slow),
        pytest.param("FTRAY_NODE_PORT", "{taken}", FtrayError, "a free port of its own", marks=pytest.mark.slow),
    ],
)
def test_errors_say_what_to_change(elsewhere, monkeypatch, name, value, kind, text):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        monkeypatch.setenv(name, value.format(taken=taken.getsockname()[1]))
        with pytest.raises(kind, match=text):
            ftray.init()
    assert not ftray.is_initialized()


@pytest.mark.slow
def test_a_wrong_token_is_named_also_while_a_head_is_down(cluster, elsewhere, monkeypatch):
    monkeypatch.setenv("FTRAY_TOKEN", "00" * 32)
    with socket.socket() as down, pytest.raises(AuthenticationError):
        down.bind(("127.0.0.1", 0))
        ftray.init(f"127.0.0.1:{down.getsockname()[1]},{cluster.address}")


@pytest.mark.slow
def test_another_python_is_refused(elsewhere, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("from ftray.base.wire import handshake\nhandshake.PYTHON_MINOR = 99\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with pytest.raises(FtrayError, match=r"cannot join the cluster .* runs Python 3\.99"):
        ftray.init()


PROGRAM = """
import ftray
try:
    ftray.init(address="%s:6380")
except ftray.exceptions.FtrayError as error:
    print(type(error).__name__, error)
else:
    print(ftray.get(ftray.remote(len).remote(ftray.put(bytes(500_000)))), [n["Alive"] for n in ftray.nodes()])
"""


@pytest.mark.slow
def test_a_machine_behind_a_firewall_needs_one_open_port():
    with network(2) as (head, laptop):
        head.ftray("start", "--head", "--host", head.address, "--num-cpus", "1")
        laptop.nft(
            "table inet wall { chain input { type filter hook input priority 0; "
            "tcp dport != 7000 tcp flags & (syn | ack) == syn drop; }; }"
        )
        assert "FtrayError cannot join" in (said := laptop.python(PROGRAM % head.address))
        assert f"cannot connect back to this machine at {laptop.address}:" in said
        assert laptop.python(PROGRAM % head.address, env={"FTRAY_NODE_PORT": "7000"}) == "500000 [True, True]\n"
