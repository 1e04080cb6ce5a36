"""`ftray chaos` and clusters that it has not started: it breaks them only if they allow it."""

from __future__ import annotations

import os

import msgspec
import pytest

import ftray
from chaos.harness.engine import WorkloadEngine
from ftray.chaos.scripts.engine import AimedEngine
from ftray.chaos.suite import Suite, WorkloadSpec, read
from ftray.chaos.suites import of_program
from ftray.cluster_utils import Cluster


def killing(target: str) -> Suite:
    return read(f'duration_s = 0.5\n[[fault]]\nkind = "kill"\ntarget = "{target}"'.encode())


@pytest.mark.slow
@pytest.mark.parametrize("allowed", [0, 1])
def test_a_cluster_is_broken_only_if_it_allows_that(allowed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FTRAY_CHAOS_ALLOWED", "1")  # here, which says nothing of the cluster
    with Cluster(heads=1, nodes=1, config={"chaos_allowed": allowed}) as cluster:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", cluster.session_root)
        run = WorkloadEngine(killing("worker"), "test", 1, "", against=cluster.address).go()
        if allowed:
            assert run.outcome == "held", run.error or run.checks
            assert [fault.at_ms is not None for fault in run.faults] == [True]
            run = WorkloadEngine(
                killing("node"), "test", 1, "", against=cluster.address
            ).go()  # who would start another one?
            assert run.outcome == "broken" and "'kill node' needs a cluster" in run.error
        else:
            assert run.outcome == "broken" and "does not allow faults" in run.error
            assert not run.faults
        assert all(node.process.poll() is None for node in (*cluster.nodes, cluster.heads[0]) if node is not None)


def test_where_no_cluster_runs_nothing_happens() -> None:
    run = WorkloadEngine(killing("worker"), "test", 1, "", against="127.0.0.1:1").go()
    assert run.outcome == "broken" and "no cluster at 127.0.0.1:1" in run.error


FORGETFUL = """
import ftray

@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Total:
    total = 0

    def add(self, amount):
        self.total += amount
        return self.total

@ftray.remote(max_retries=0)
def once():
    return 1

ftray.init()
total = Total.remote()
print("total", ftray.get([total.add.remote(ftray.get(once.remote())) for _ in range(10)])[-1])
"""


@pytest.mark.slow
def test_faults_are_aimed_at_a_program_and_spare_the_rest(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    @ftray.remote
    class Bystander:
        def pid(self):
            return os.getpid()

    (script := tmp_path / "forgetful.py").write_text(FORGETFUL)
    suite = of_program(WorkloadSpec(script=str(script)), started=False)
    with Cluster(heads=1, nodes=1, config={"chaos_allowed": 1}) as cluster:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", cluster.session_root)
        cluster.connect()
        bystander = Bystander.options(name="bystander", lifetime="detached").remote()
        pid = ftray.get(bystander.pid.remote())
        run = AimedEngine(suite, "test", 1, "", against=cluster.address, runs_min=2).go()
        assert ftray.get(bystander.pid.remote()) == pid
    assert run.outcome == "failed" and run.diagnosis.culprit == "actor Total", run.error or run.checks
    assert "of Total.add had run and before it replied" in run.diagnosis.fault
    assert {check.name: check.verdict for check in run.checks}["leaks"] == "undecided"


DETACHED = """
import ftray

@ftray.remote
def double(x):
    return 2 * x

@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Service:
    def answer(self):
        return 42

    def delegate(self):
        return ftray.get(double.remote(21))

ftray.init(namespace="services")
service = Service.options(name="service", lifetime="detached", get_if_exists=True).remote()
print("answer", ftray.get(service.answer.remote()))
"""


@pytest.mark.slow
def test_a_detached_actor_is_hit_in_later_runs_and_works_after_the_last(tmp_path, monkeypatch) -> None:
    (script := tmp_path / "detached.py").write_text(DETACHED)
    suite = msgspec.structs.replace(of_program(WorkloadSpec(script=str(script)), started=False), duration_s=0.1)
    with Cluster(heads=1, nodes=1, config={"chaos_allowed": 1}) as cluster:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", cluster.session_root)
        run = AimedEngine(suite, "test", 1, "", against=cluster.address, runs_min=1).go()
        cluster.connect()
        service = ftray.get_actor("service", namespace="services")
        for _ in range(2):
            assert ftray.get([service.answer.remote(), service.delegate.remote()], timeout=20) == [42, 42]
            ftray.kill(service, no_restart=False)
    assert run.outcome == "held", run.error or run.checks
    assert [fault.at_ms is not None for fault in run.faults] == [True]
    assert "not checked: the death of nodes, heads and" in run.headline
