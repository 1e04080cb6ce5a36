"""Jobs whose checkpoint directory fails or hangs, in virtual time."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from support.fake_bucket import EXPIRED, FakeBucket, always
from support.processes import check_drained, wait_until
from support.simulated.checkpoints import (
    FOLDER,
    LARGE,
    draw,
    head,
    ran,
    restart,
    same,
    warnings_logged,
    zeros,
)
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import large_values, storage, url_storage
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

URL = FakeBucket.location


def hangs(operation, name):
    system.sleep(100_000)
    raise ConnectionResetError


def fails_slowly(operation, name):
    system.sleep(8)
    raise OSError("service unavailable")


FAULTS = pytest.mark.parametrize("fault", [always(EXPIRED), fails_slowly, hangs], ids=["refuses", "slow", "hangs"])


@pytest.fixture
def bucket(monkeypatch):
    """All simulated processes find it at `URL`."""
    bucket = FakeBucket()
    monkeypatch.setattr(url_storage, "Url", lambda location: bucket)
    return bucket


def about_storage(warnings):
    return [each for each in warnings if (URL in each or FOLDER in each) and "works again" not in each]


@FAULTS
@simulated(nodes=2)
def test_a_job_goes_on_in_an_outage_and_stores_its_results_afterwards(cluster, tmp_path, bucket, fault):
    @ftray.remote
    def parent(path):
        return ftray.get([draw.remote(path), draw.remote(path, LARGE)])

    def program(fault):
        restart(cluster, URL)
        before = draw.remote(tmp_path, LARGE)
        start = ftray.get(head.remote(tmp_path, before))
        bucket.fault = fault
        during = draw.options(timeout_s=2, max_retries=0).remote(tmp_path, LARGE)
        refs = [before, same.remote(before), during, head.remote(tmp_path, during), parent.remote(tmp_path)]
        found = ftray.get(refs, timeout=60) + [ftray.get(draw.remote(tmp_path), timeout=1) for _ in range(5)]
        assert (found[0][:8], found[0], found[2][:8]) == (start, found[1], found[3])
        bucket.fault = None
        wait_until(lambda: not get_core().checkpoints.large_values.own[1].writer.unstored(), 30)
        return found, dict(bucket.files)

    with warnings_logged() as warnings:
        first, bucket.files = program(fault)
        check_drained()
    assert ran(tmp_path) == ["draw"] * 9 + ["head"] * 2
    assert ["cannot be stored" in each for each in about_storage(warnings)] == [True]
    assert (program(None)[0], ran(tmp_path)) == (first, [])


@FAULTS
@simulated()
def test_a_job_starts_and_ends_in_an_outage(cluster, tmp_path, bucket, fault):
    bucket.fault, started_s = fault, system.monotonic()
    with warnings_logged() as warnings:
        restart(cluster, URL)
        assert ftray.get([zeros.remote(tmp_path, size) for size in (1, LARGE)]) == [bytes(1), bytes(LARGE)]
        restart(cluster, "")
    assert system.monotonic() - started_s < 60
    outage, lost = about_storage(warnings)
    assert ("cannot be stored" in outage, lost.startswith("2 checkpointed results could not be")) == (True, True)


@pytest.mark.parametrize("fault", [always(EXPIRED), hangs], ids=["refuses", "hangs"])
@simulated(nodes=2)
def test_results_that_become_unreadable_in_a_resume_are_recomputed_once(cluster, tmp_path, bucket, fault):
    @ftray.remote(checkpoint=True, num_returns=2)
    def halves(path, data):
        return zeros.__wrapped__(path, LARGE), data

    def submit():
        restart(cluster, URL)
        refs = [*halves.remote(tmp_path, ftray.put(b"x" * LARGE)), draw.remote(tmp_path, LARGE)]
        ftray.wait(refs, num_returns=3)
        return refs, ran(tmp_path)

    submit()
    refs, runs = submit()
    assert runs == []
    bucket.fault = fault
    found = ftray.get([same.remote(each) for each in refs], timeout=60)
    assert (found[:2], ftray.get(refs), ran(tmp_path)) == ([bytes(LARGE), b"x" * LARGE], found, ["draw", "zeros"])
    bucket.fault = None
    assert ftray.get([same.remote(each) for each in refs]) == ftray.get(refs) == found
    del refs
    check_drained()


@pytest.mark.parametrize("outage_s", [40, 1_000])
@simulated()
def test_a_value_that_others_depend_on_is_never_replaced(cluster, tmp_path, bucket, monkeypatch, outage_s):
    monkeypatch.setattr(large_values, "GIVE_UP_AFTER_S", 50.0)

    def submit():
        restart(cluster, URL)
        data = draw.remote(tmp_path, LARGE)
        return data, ftray.get(head.remote(tmp_path, data))

    submit()
    data, start = submit()
    ends_s = system.monotonic() + outage_s
    bucket.fault = lambda *request: system.monotonic() < ends_s and always(EXPIRED)(*request)
    with pytest.raises(CheckpointError, match="gave another value") if outage_s > 50 else nullcontext():
        assert ftray.get(data)[:8] == start
    bucket.fault = None
    del data
    data, start = submit()
    assert ftray.get(data)[:8] == start


@simulated()
def test_a_value_that_cannot_be_recomputed_is_awaited(cluster, tmp_path, bucket, monkeypatch):
    @ftray.remote(checkpoint=True)
    def once(path):
        (path / "done").mkdir()
        return bytes(LARGE)

    monkeypatch.setattr(large_values, "GIVE_UP_AFTER_S", 10.0)
    for _ in range(2):
        restart(cluster, URL)
        ftray.wait([ref := once.remote(tmp_path)])
    bucket.fault = always(EXPIRED)
    with pytest.raises(CheckpointError, match="its task failed when it ran again"):
        ftray.get(ref)
    ends_s = system.monotonic() + 8
    bucket.fault = lambda *request: system.monotonic() < ends_s and always(EXPIRED)(*request)
    assert ftray.get(ref) == bytes(LARGE)


@simulated(nodes=2)
def test_the_file_is_read_when_the_store_copy_has_died_with_its_node(cluster, tmp_path, bucket):
    restart(cluster, URL)
    node = cluster.add_node(1, resources={"place": 1})
    ref = draw.options(resources={"place": 1}, max_retries=0).remote(tmp_path, LARGE)
    ftray.wait([ref])
    assert get_core().checkpoints.store_copies.held
    cluster.kill_node(node)
    assert ftray.get(same.remote(ref)) == ftray.get(ref)
    assert ran(tmp_path) == ["draw"]
    del ref
    check_drained()


@simulated()
def test_a_result_with_large_arguments_survives_the_loss_of_its_file(cluster, tmp_path):
    restart(cluster)
    ref = ftray.remote(checkpoint=True)(lambda data: data + b"!").remote(ftray.put(bytes(LARGE)))
    ftray.wait([ref])
    files = cluster.world.cluster.home.machine.files
    del files[next(name for name in files if name.endswith(".value"))]
    assert ftray.get(ref) == bytes(LARGE) + b"!"


@simulated()
def test_a_folder_that_hangs_delays_the_job_once(cluster, tmp_path, monkeypatch):
    def append(self, *arguments):
        system.sleep(max(0.0, ends_s - system.monotonic()))
        real(self, *arguments)

    restart(cluster)
    first = [ftray.get(draw.remote(tmp_path))]
    real = storage.Folder.append
    ends_s = system.monotonic() + 25
    monkeypatch.setattr(storage.Folder, "append", append)
    with warnings_logged() as warnings:
        first += [ftray.get(draw.remote(tmp_path), timeout=timeout) for timeout in (25, 1, 1)]
    assert ["no answer" in each for each in about_storage(warnings)] == [True]
    restart(cluster)
    assert ftray.get([draw.remote(tmp_path) for _ in first]) == first
