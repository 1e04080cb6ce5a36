"""A cluster runs one release. This tree and the last release refuse each other, and both sides say why."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack

import pytest
from support.processes import ROOT
from support.release_cluster import RELEASES, ReleaseCluster, wait_ready
from support.submitted_jobs import eventually

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow]

COUNT_NODES = """
import sys, ftray

try:
    ftray.init(address=sys.argv[1])
    print(len(ftray.nodes()))
except ftray.exceptions.FtrayError as error:
    print(error)
"""


@pytest.mark.parametrize("is_head_older", [False, True])
def test_nodes_drivers_and_commands_of_another_release_are_refused(release_at, is_head_older: bool) -> None:
    older = release_at(RELEASES[-1])
    running, joining = (older, ROOT) if is_head_older else (ROOT, older)
    with ExitStack() as stack:
        cluster = ReleaseCluster(stack)
        address = cluster.heads[0]
        wait_ready(cluster.start_only_head(running))
        node = cluster.start_node(joining, "node", "--address", address, "--num-cpus", "1")
        command = cluster.python(joining, "tool", "-m", "ftray.cli", "status", "--address", address, "--json")
        errors = [json.loads(each.communicate()[0])["error"] for each in (node, command)]
        assert node.returncode and command.returncode
        for machine in ("head", "other"):
            errors.append(cluster.python(joining, machine, "-c", COUNT_NODES, address).communicate()[0])
        errors.append(cluster.python(joining, "other", "-c", COUNT_NODES, f"ftray://{address}").communicate()[0])
        advice = "Install the same release on both" if is_head_older else "install the same ftray version on both"
        assert [error for error in errors if advice not in error] == []
        assert cluster.python(running, "head", "-c", COUNT_NODES, address).communicate()[0] == "1\n"


def test_a_node_that_an_upgrade_has_left_running_is_dead_and_its_row_says_why(release_at) -> None:
    older = release_at(RELEASES[-1])
    with ExitStack() as stack:
        cluster = ReleaseCluster(stack)
        address = cluster.heads[0]
        head = cluster.start_only_head(older)
        wait_ready(head)
        pid = wait_ready(cluster.start_node(older, "node", "--address", address, "--num-cpus", "1"))
        head.send_signal(signal.SIGINT)
        head.wait()
        wait_ready(cluster.start_only_head(ROOT))

        def causes() -> list[str]:
            command = cluster.python(ROOT, "tool", "-m", "ftray.cli", "list", "nodes", "--address", address, "--json")
            rows = json.loads(command.communicate()[0])["rows"]
            return [row["reason"] for row in rows if row["pid"] == pid and row["state"] == "DEAD"]

        eventually(causes)
        assert "another release" in causes()[0]
