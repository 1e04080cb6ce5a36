"""The heads' copies of nodes' logs and samples, under faults."""

from __future__ import annotations

import time

from support.processes import wait_until
from support.simulated.history import connect
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.metrics import SAMPLE_INTERVAL_S
from ftray.base.wire.node_queries import FollowArchive
from ftray.operations.admin.logs import ClusterLogs, LogFile
from ftray.operations.admin.metrics import utilization
from ftray.raylet.admin.archive import SILENCE_MS


@ftray.remote(num_cpus=1)
def say(text):
    system.write(1, text)
    return system.getpid()


def wait_for_death(node_id):
    wait_until(lambda: not any(x["Alive"] for x in ftray.nodes() if x["NodeID"] == node_id), TIMEOUT_S)


@simulated(heads=3, cpus=7)
def test_logs_and_samples_outlive_their_machine_and_then_a_head(cluster):
    (host,) = cluster.nodes
    time.sleep(SAMPLE_INTERVAL_S)
    log = LogFile(id_of(host), f"worker-{ftray.get(say.remote(b'last words' + bytes([10])))}.out")
    time.sleep(1.5)
    cluster.kill_node(host)
    host.machine.files.clear()
    wait_for_death(log.node_id)
    head = cluster.world.cluster.heads[1]  # The driver is on the first.
    head_id = id_of(head)
    cluster.nodes.append(head)
    cluster.kill_node(head)
    wait_for_death(head_id)
    head.start()  # It has no copy now.
    wait_until(lambda: head.running, TIMEOUT_S)
    with connect(cluster) as connection:
        chunk = ClusterLogs(connection).read(log)
        assert chunk.data == b"last words\n" and chunk.copied_s
        totals = [each["resources_total"].get("CPU", 0) for each in utilization(connection)["samples"]]
        assert (max(totals), totals[-1]) == (7, 0)
        assert utilization(connection, node_id=head_id)["samples"]


@simulated(nodes=0)
def test_a_node_that_refuses_is_asked_rarely_and_an_idle_one_sends_only_its_samples(cluster):
    asked = []
    sent = []
    old = cluster.add_node()
    time.sleep(1)
    handlers = old.node.raylet.query_server
    handlers.register_deferred()
    handlers.register(FollowArchive, lambda query: asked.append(query) or query.fail("unknown query"))
    old.node.raylet._start_archive()[0]._heads.clear()  # The head redials a node that has fallen silent.
    new = cluster.add_node()
    time.sleep(SILENCE_MS / 1000 + 2)
    store = cluster.world.cluster.heads[0].node.raylet._start_archive()[1]._store
    add = store.add
    store.add = lambda node_id, *rest: sent.append(node_id) or add(node_id, *rest)
    time.sleep(7 * SAMPLE_INTERVAL_S)
    assert 1 <= len(asked) <= 5 and asked[0].link.closed
    assert 5 <= sent.count(id_of(new)) <= 7


@simulated()
def test_an_actor_that_found_no_other_node_still_has_its_log(cluster):
    (host,) = cluster.nodes
    speaker = type("Speaker", (), {"say": lambda self: system.write(1, b"last words\n")})
    actor = ftray.remote(num_cpus=1, max_restarts=1)(speaker).options(name="speaker").remote()
    ftray.get(actor.say.remote())
    time.sleep(SAMPLE_INTERVAL_S + 1.5)
    node_id = id_of(host)
    cluster.kill_node(host)
    wait_for_death(node_id)
    with connect(cluster) as connection:
        (log,) = ClusterLogs(connection).find(actor_id="speaker", suffix="out")
        assert ClusterLogs(connection).read(log).data == b"last words\n"
    ftray.kill(actor)
