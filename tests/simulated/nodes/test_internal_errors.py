"""What a node does about an internal error: heads keep their majority, and queries and the GCS fail alone."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray
from chaos.programs import Shape
from ftray.base.wire.internal_errors import EXIT_STATUS
from ftray.exceptions import FtrayError
from property_tests.searches.cluster.runner import CRASH, simulate


def bug(*arguments):
    raise ZeroDivisionError


def break_on_next_tidy(host):
    groups = host.node.raylet.groups

    def once(now_ms):
        del groups.tidy
        bug()

    groups.tidy = once


def test_the_simulator_reports_an_internal_error_with_its_traceback():
    def driver(world):
        break_on_next_tidy(world.cluster.nodes[0])
        time.sleep(5)

    report = simulate(driver, shape=Shape(nodes=1, remote="", scarce=""))
    assert report.kind == CRASH and "ZeroDivisionError" in report.message and "in bug" in report.message


@simulated(nodes=1, heads=3, driver_on_head=False)
def test_of_three_broken_heads_only_one_exits(cluster):
    failures = cluster.collect_crashes()
    heads = cluster.world.cluster.heads
    for head in heads:
        break_on_next_tidy(head)
    time.sleep(5)
    assert [head.process.status for head in heads] == [EXIT_STATUS, None, None]
    assert all("internal error" in head.node.raylet.quarantine.reason for head in heads[1:])
    assert sum("The node stays" in each for each in failures) == 2
    assert ftray.get(ftray.remote(lambda: 1).remote()) == 1
    del cluster.world.fail
    cluster.world.cluster.abandon(heads[0])


@simulated(nodes=1)
def test_an_internal_error_in_a_query_or_in_the_gcs_does_not_stop_the_node(cluster):
    failures = cluster.collect_crashes()
    head = cluster.world.cluster.heads[0]
    raylet = head.node.raylet
    serving = head.node.hosting.server.serving
    raylet.metrics._describe = serving.answer_deferred = bug
    with pytest.raises(FtrayError, match="internal error"):
        cluster.query(head, "metrics")
    time.sleep(2)
    del serving.answer_deferred
    assert any("a timer failed" in each for each in failures) and head.process.status is None
    del cluster.world.fail
    assert ftray.get(ftray.remote(lambda: 1).remote()) == 1
