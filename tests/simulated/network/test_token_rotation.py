"""Rotations of the token under load, with absent nodes, interruptions and restarts."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_until
from support.simulated.backups import KillsLeader, simulated_backups  # noqa: F401
from support.simulated.committed_state import LIMIT_S, Checked, Counter
from support.simulation import QUICK_DEATHS, simulated

import ftray
from ftray.base.wire.tokens import Phase
from ftray.base.wire.tool_client import ToolClient
from ftray.exceptions import AuthenticationError, FtrayError
from ftray.gcs.state.namespaces import TOKEN_STEPS
from ftray.operations.admin.backup import back_up
from ftray.operations.admin.backup_file import read_backup
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.rotation import NodesMissingError, Rotation, read_tokens
from ftray.sim.cluster.nodes import PORT, TOKEN

pytestmark = pytest.mark.heavy

FIRST = bytes.fromhex(TOKEN)


def connect(cluster, token=FIRST):
    heads = tuple(f"tcp:{each.machine.address}:{PORT}" for each in cluster.world.cluster.heads)
    return ClusterConnection(ClusterAddress(heads, token))


def rotate(cluster, token=FIRST, **options):
    with connect(cluster, token) as connection:
        rotation = Rotation(connection, **options)
        rotation.switch()
        rotation.retire()
    return rotation.tokens.new


def verdicts(cluster, token):
    """Whether the running nodes accept a token: {True}, {False} or both."""
    found = set()
    for host in filter(lambda each: each.running, cluster.world.cluster.hosts):
        try:
            ToolClient(f"tcp:{host.machine.address}:{PORT}", token).close()
            found.add(True)
        except AuthenticationError:
            found.add(False)
    return found


def kill(host):
    host.expects_exit = True
    host.process.send_signal(signal.SIGKILL)
    wait_until(lambda: not host.machine.alive(), LIMIT_S)


def restart(hosts, token):
    for host in hosts:
        host.spec.token = token.hex()
        host.start()
    wait_until(lambda: all(each.running for each in hosts), LIMIT_S, "they run again")


@ftray.remote(num_cpus=0.1, max_retries=0, max_calls=1, scheduling_strategy="SPREAD")
def grow(data):
    return data + bytes(200_000)


@ftray.remote(num_cpus=0.1, max_retries=0)
def churn(duration_s):
    """Keeps opening links of every kind, without retries."""
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline:
        actor = ftray.remote(num_cpus=0.1)(Counter).remote()
        assert ftray.get(actor.add.remote()) == 1
        assert len(ftray.get(grow.remote(grow.remote(b"")))) == 400_000
        time.sleep(0.1)


@simulated(nodes=2, heads=3)
def test_rotations_under_load_fail_no_call(cluster):
    counter = Checked(cluster)
    frozen = counter.worker()
    load = churn.remote(3.0)
    leader = cluster.world.cluster.leader()
    frozen.freeze()
    second = rotate(cluster)
    third = rotate(cluster, second)
    frozen.thaw()
    assert not ftray.wait([load], timeout=0)[0], "the load has outlasted both"
    ftray.get(load)
    assert [verdicts(cluster, each) for each in (FIRST, second, third)] == [{False}, {False}, {True}]
    assert cluster.world.cluster.leader() is leader
    counter.add()
    assert counter.worker() is frozen
    counter.end()


@simulated(nodes=1, heads=3, driver_on_head=False)
def test_heads_restart_with_any_token_and_revive_none(cluster):
    heads = cluster.world.cluster.heads
    counter = Checked(cluster)
    kill(heads[2])
    with pytest.raises(NodesMissingError):
        rotate(cluster, wait_s=1)
    second = rotate(cluster, wait_s=0, force=True)
    restart(heads[2:], second)
    for head in heads:
        kill(head)
    restart(heads, FIRST)
    assert "was retired" in heads[0].node.warning
    assert (verdicts(cluster, FIRST), verdicts(cluster, second)) == ({False}, {True})
    counter.add()
    counter.end()


@simulated(nodes=2, settings=QUICK_DEATHS)
def test_a_node_that_is_cut_off_delays_a_rotation_until_it_is_dead_and_then_stops(cluster):
    host = cluster.nodes[0]
    others = [each.machine for each in cluster.world.cluster.hosts if each is not host]
    cut = [pair for other in others for pair in ((host.machine, other), (other, host.machine))]
    cluster.world.cluster.network.cut(cut)
    with pytest.raises(NodesMissingError, match=host.node.info.node_id.hex()[:12]):
        rotate(cluster, wait_s=0)
    second = rotate(cluster)
    host.expects_exit = True
    cluster.world.cluster.network.heal(cut)
    assert cluster.wait_for_exit(host)
    assert "rotated while this node was away" in host.node.exit.reason
    cluster.add_node(token=second.hex())
    ftray.get(churn.remote(0.1))


class Interrupted(Rotation):
    def _commit(self, tokens):
        super()._commit(tokens)
        raise InterruptedError


@simulated(nodes=1)
def test_a_rotation_is_interrupted_after_each_step_while_nodes_join(cluster):
    with connect(cluster) as connection, connect(cluster) as stranger:
        rival = Rotation(stranger)
        for phase in (Phase.OFFERED, Phase.SWITCHED, Phase.SETTLED):
            rotation = Interrupted(connection)
            with pytest.raises(InterruptedError):
                rotation.retire() if phase is Phase.SETTLED else rotation.switch()
            tokens = read_tokens(connection)
            assert tokens.phase is phase
            cluster.add_node(token=tokens.in_use.hex())
            ftray.get(churn.remote(0.1))
            assert all(verdicts(cluster, each) == {True} for each in tokens.with_viewers())
            if phase is Phase.OFFERED:
                with pytest.raises(FtrayError, match="another command"):
                    rival.switch()
                back_up(connection, "/backup", "test")
                assert TOKEN_STEPS.encode() not in read_backup("/backup")[0].snapshot
        assert verdicts(cluster, FIRST) == {False}
        with pytest.raises(AuthenticationError):
            stranger.cluster_id()  # Its link was open.
        Rotation(connection).retire()
        assert [bool(value) for _, value in sorted(connection.kv_scan(TOKEN_STEPS).items())] == [False, False, True]


@pytest.mark.parametrize("at", [5, *(pytest.param(x, marks=pytest.mark.long) for x in range(1, 18) if x != 5)])
@simulated(nodes=1, heads=3, driver_on_head=False)
def test_the_leader_dies_during_a_rotation(cluster, at):
    load = churn.remote(1.5)
    with KillsLeader(cluster.world.cluster, at) as connection:
        rotation = Rotation(connection, wait_s=0.5, force=True)
        rotation.switch()
        rotation.retire()
        connection.victim.spec.token = rotation.tokens.new.hex()
    ftray.get(load)
    wait_until(lambda: verdicts(cluster, FIRST) == {False}, LIMIT_S, "the restarted head has caught up")
    assert verdicts(cluster, rotation.tokens.new) == {True}
