"""Metrics on their way from processes to their raylet, under faults."""

from __future__ import annotations

import base64
import signal
import time

from support.processes import wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.metrics import PACKED, SAMPLE_INTERVAL_S, Sample
from ftray.owner.shell.runtime.metrics import PERIOD_MS
from ftray.util.metrics import Counter

CALLS = Counter("calls")


@ftray.remote(num_cpus=1)
class Counting:
    def count(self):
        CALLS.inc()
        return system.getpid()


def totals(cluster, host):
    answer = cluster.query(host, "metrics")
    return {metric[0]: float(values[0]) for metric, _, values, _ in (*answer["runtime"], *answer["application"])}


@simulated()
def test_a_crash_loses_only_the_last_period_and_an_exit_nothing(cluster):
    (host,) = cluster.nodes
    actor = Counting.remote()
    *_, pid = ftray.get([actor.count.remote() for _ in range(5)])
    time.sleep(1.1 * PERIOD_MS / 1000)
    cluster.process(id_of(host), pid).send_signal(signal.SIGKILL)
    assert totals(cluster, host)["calls"] == 5

    actor = Counting.remote()
    *_, pid = [ftray.get(actor.count.remote()) for _ in range(5)]
    del actor
    wait_until(lambda: cluster.process(id_of(host), pid) is None, TIMEOUT_S)
    assert totals(cluster, host)["calls"] == 10


@simulated()
def test_a_query_has_the_latest_values_and_does_not_wait_for_a_stopped_process(cluster):
    (host,) = cluster.nodes
    actor = Counting.remote()
    *_, pid = [ftray.get(actor.count.remote()) for _ in range(5)]
    assert totals(cluster, host)["calls"] == 5
    cluster.process(id_of(host), pid).freeze()
    assert totals(cluster, host)["calls"] == 5
    cluster.process(id_of(host), pid).thaw()


@simulated()
def test_retries_and_reconstructions_are_counted_on_the_owner_s_node(cluster, tmp_path):
    @ftray.remote(retry_exceptions=True)
    def flaky():
        if not (tmp_path / "ran").exists():
            (tmp_path / "ran").touch()
            raise ValueError
        return bytes(1 << 20)

    ref = flaky.remote()
    ftray.wait([ref], fetch_local=False)
    cluster.kill_node(cluster.nodes[0])
    cluster.add_node()
    ftray.get(ref)
    found = totals(cluster, cluster.world.cluster.home)
    assert (found["node_task_retries"], found["node_task_reconstructions"]) == (1, 1)


@simulated()
def test_utilization_is_sampled_periodically(cluster):
    (host,) = cluster.nodes
    time.sleep(SAMPLE_INTERVAL_S + 1)
    actor = Counting.remote()
    ftray.get(actor.count.remote())
    time.sleep(SAMPLE_INTERVAL_S)

    def samples(window_s):
        packed = base64.b64decode(cluster.query(host, "utilization", window_s=window_s)["packed"])
        return [Sample(*each).row() for each in PACKED.iter_unpack(packed)]

    assert [each["resources_used"]["CPU"] for each in samples(3_600)] == [0, 1, 1]
    assert len(samples(0)) == 1
