"""A task that has written to a durable actor is skipped only while that actor has the write."""

from __future__ import annotations

import time

import pytest
from support.simulated.backups import KillsLeader, simulated_backups  # noqa: F401
from support.simulated.checkpoints import note, ran, restart, warnings_logged
from support.simulated.silent_heads import cancel_once_cut_off, cut_off_from_heads
from support.simulation import simulated

import ftray
from ftray.operations.admin.backup import back_up, restore

pytestmark = pytest.mark.heavy


@ftray.remote(durable=True)
class Totals:
    def __init__(self):
        self.rows = []

    def add(self, row, takes_s=0.0):
        time.sleep(takes_s)
        self.rows.append(row)

    @ftray.method(read_only=True)
    def read(self):
        return sorted(self.rows)


def lasting(**options):
    return Totals.options(name="totals", lifetime="detached", get_if_exists=True, **options).remote()


@ftray.remote
def add(row, after_s=0.0):
    time.sleep(after_s)
    ftray.get(ftray.get_actor("totals").add.remote(row))


@ftray.remote
def add_and_yield(row):
    yield ftray.get(add.remote(row))


WAYS = {
    "name": lambda row: ftray.get(ftray.get_actor("totals").add.remote(row)),
    "subtask": lambda row: ftray.get(add.remote(row)),
    "stored_subtask": lambda row: ftray.get(add.options(checkpoint=True).remote(row)),
    "generator": lambda row: ftray.get(next(add_and_yield.remote(row))),
    "unawaited": lambda row: ftray.get_actor("totals").add.options(num_returns=0).remote(row, 1.0),
    "unawaited_subtask": lambda row: add.remote(row, 2.0),
}
HARMLESS = {
    "read": lambda row: ftray.get(ftray.get_actor("totals").read.remote()),
    "own_actor": lambda row: ftray.get(Totals.remote().add.remote(row)),
    "nothing": lambda row: None,
}


@ftray.remote(checkpoint=True)
def load(path, way, handle=None):
    note(path, way)
    if handle is None:
        (WAYS | HARMLESS)[way](way)
    else:
        ftray.get(handle.add.remote(way))


@simulated(nodes=2)
def test_only_the_writers_run_again_for_another_actor(cluster, tmp_path):
    writers = sorted([*WAYS, "handle"])

    def run():
        restart(cluster)
        totals = lasting()
        ftray.get([load.remote(tmp_path, "handle", totals), *(load.remote(tmp_path, way) for way in WAYS | HARMLESS)])
        assert ftray.get(totals.read.remote()) == writers
        return ran(tmp_path)

    run()
    assert run() == []
    ftray.kill(lasting())
    assert run() == writers
    assert run() == []
    ftray.kill(lasting())


@simulated()
def test_a_parent_inherits_the_writes_of_a_skipped_child(cluster):
    @ftray.remote(checkpoint=True)
    def parent():
        WAYS["stored_subtask"]("row")

    for version, replaces_actor in ((1, False), (2, True), (2, True)):
        restart(cluster)
        totals = lasting()
        ftray.get(parent.options(checkpoint_version=version).remote())
        assert ftray.get(totals.read.remote()) == ["row"]
        if replaces_actor:
            ftray.kill(totals)


@simulated(heads=3)
def test_an_actor_from_an_older_backup_is_not_the_same(cluster, tmp_path):
    file = str(tmp_path / "backup")
    restart(cluster)
    ftray.get(lasting().add.remote("early"))
    with KillsLeader(cluster.world.cluster, at=0) as connection:
        back_up(connection, file, "test")
        ftray.get(load.remote(tmp_path, "name"))
        for restores in (True, False, True):
            if restores:
                ftray.kill(lasting())
                restore(connection, file)
            restart(cluster)
            ftray.get(load.remote(tmp_path, "name"))
            assert ftray.get(lasting().read.remote()) == ["early", "name"]
    ftray.kill(lasting())


@simulated()
def test_a_write_that_does_not_end_in_time_is_not_relied_on(cluster, tmp_path):
    @ftray.remote(checkpoint=True)
    def hasty(path):
        note(path, "hasty")
        ftray.get_actor("totals").add.remote("row", 100.0)

    with warnings_logged() as warnings:
        for _ in range(2):
            restart(cluster)
            lasting()
            ftray.get(hasty.remote(tmp_path), timeout=30)
            assert ran(tmp_path) == ["hasty"]
    assert "had not ended when its task returned" in warnings[0]
    ftray.kill(lasting())


@simulated()
def test_progress_is_dropped_with_the_actor_that_has_its_steps(cluster, tmp_path):
    @ftray.remote(checkpoint=True)
    def steps(path):
        first = ftray.load_progress(0)
        note(path, first)
        if not first:
            ftray.get_actor("totals").add.remote("row", 1.0)
        ftray.save_progress(first + 1)
        raise ValueError

    for first, replaces_actor in ((0, False), (1, True), (0, True)):
        restart(cluster)
        totals = lasting()
        with pytest.raises(ValueError, match="steps"):
            ftray.get(steps.remote(tmp_path))
        assert (ran(tmp_path), ftray.get(totals.read.remote())) == ([str(first)], ["row"])
        if replaces_actor:
            ftray.kill(totals)


@simulated()
def test_the_summary_names_the_calls_of_an_ordinary_actor(cluster, tmp_path):
    with warnings_logged() as warnings:
        for _ in range(2):
            restart(cluster)
            totals = lasting(durable=False)
            ftray.get([load.remote(tmp_path, way) for way in ("name", "subtask", "nothing")])
            ftray.kill(totals)
        restart(cluster)
    assert warnings[-1].splitlines() == [
        "ftray reused 3 of 3 checkpointed results",
        "  load: 2 skipped tasks had called the actor 'totals', and these calls were not repeated",
    ]


@simulated(nodes=1, driver_on_head=False)
def test_a_task_that_is_cancelled_while_it_looks_up_an_actor_leaves_no_reference(cluster):
    @ftray.remote(checkpoint=True)
    def add_row(handle):
        cut_off_from_heads()
        handle.add.remote("row")

    restart(cluster)
    totals = Totals.options(num_cpus=0).remote()
    ftray.get(totals.read.remote())
    cancel_once_cut_off(cluster, lambda: add_row.remote(totals))
