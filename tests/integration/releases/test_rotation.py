"""Tokens in a cluster that the previous release has founded, and shares with this one."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack

import pytest
from support.mixed_cluster import MixedCluster, extract, read_line, wait_ready
from support.processes import ROOT

from ftray.wire.releases import PREVIOUS

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow, pytest.mark.long]

DRIVER = "import ftray, sys; ftray.init(address='auto'); print('ready', flush=True); sys.stdin.read()"


def test_a_rotation_waits_for_the_upgrade_and_keeps_the_old_directory(tmp_path):
    def command(*words):
        tool = cluster.python(ROOT, "tool", "-m", "ftray.cli", *words, "--address", cluster.heads[0], "--json")
        return json.loads(tool.communicate()[0])

    def started(process):
        wait_ready(process)
        return process

    def stop(process):
        process.send_signal(signal.SIGINT)
        process.wait()

    previous = extract(PREVIOUS, tmp_path)
    with ExitStack() as stack:
        cluster = MixedCluster(stack)
        first = cluster.token
        stop(started(cluster.start_only_head(previous)))
        head = started(cluster.start_only_head(ROOT))
        node = started(cluster.start_node(previous, "old", "--address", cluster.heads[0]))
        assert "upgrade it first" in command("token", "rotate", "--force")["error"]

        cluster.token = command("token", "show", "--viewer")["token"]
        assert command("status")["unanswered"] == []
        cluster.token = first
        stop(node)

        driver = cluster.python(previous, "head", "-c", DRIVER)
        assert read_line(driver) == "ready"
        assert f"process id {driver.pid}" in command("token", "rotate")["error"]
        assert command("token", "show")["rotations"] == 0
        driver.communicate()

        second = command("token", "rotate")["token"]
        assert "does not match" in command("status")["error"]
        cluster.token = second
        stop(head)
        started(cluster.start_only_head(ROOT))
        assert len(command("list", "jobs")["rows"]) == 1
