"""A stopping node waits for its fork server, which ends the workers."""

from __future__ import annotations

import logging
import signal
import time

from support.processes import wait_until
from support.simulation import TIMEOUT_S, simulated

from ftray.raylet.workers.fork_client import CLOSE_MS
from ftray.raylet.workers.fork_server import END_MS


def begin_stop(cluster):
    """Stops a node whose fork server is frozen. Returns both, once the node waits for the fork server."""
    (host,) = cluster.nodes
    (fork_server,) = host.process.children.values()
    forker = host.node.raylet.processes.forker
    fork_server.freeze()
    host.expects_exit = True
    host.process.send_signal(signal.SIGTERM)
    wait_until(lambda: not forker.running, TIMEOUT_S, "the node waits for its fork server")
    return host, fork_server


@simulated(seeds=range(2))
def test_a_freeze_of_the_machine_does_not_count_against_the_fork_server(cluster):
    host, fork_server = begin_stop(cluster)
    host.process.freeze()
    time.sleep(3 * CLOSE_MS / 1000)  # The length of the freeze, in virtual time.
    host.process.thaw()
    time.sleep(END_MS / 1000)  # The fork server may still take its whole time for the workers.
    fork_server.thaw()
    assert cluster.wait_for_exit(host) == 0
    assert fork_server.status == 0


@simulated()
def test_a_fork_server_that_does_not_exit_is_killed(cluster):
    host, fork_server = begin_stop(cluster)
    logging.getLogger("ftray.raylet").disabled = True  # The kill is logged as an error, which would fail the run.
    began_s = time.monotonic()
    assert cluster.wait_for_exit(host) == 0
    assert fork_server.status == -signal.SIGKILL
    assert END_MS / 1000 < time.monotonic() - began_s < CLOSE_MS / 1000 + 1.0
