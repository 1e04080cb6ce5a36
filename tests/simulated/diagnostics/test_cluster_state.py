"""The state API and the operator's commands on several nodes, with faults."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import id_of, simulated

import ftray
from ftray import exceptions as errors
from ftray.api.cluster.admin_access import session_connection
from ftray.base import system
from ftray.features.current_core import get_core
from ftray.operations.admin import actions
from ftray.operations.admin.state import ClusterState
from ftray.util import state
from ftray.util.state.exception import RayStateApiException

LIMIT_S = 30.0
THERE = {"resources": {"there": 1}, "num_cpus": 0}


def connection():
    return session_connection(get_core())


def broken():
    raise ValueError("bad row")


def hang(path, *arguments):
    path.touch()
    system.sleep(1_000)


def nested(count):
    ftray.get([ftray.remote(abs).remote(index) for index in range(count)])


def large():
    return bytes(1_000_000)


class Sleeper:
    def hang(self, path):
        hang(path)

    def fail_once(self):
        ftray.wait([ftray.remote(broken).remote()])

    def pid(self):
        return system.getpid()


def states(**wanted):
    filters = [(key, "=", value) for key, value in wanted.items()]
    return sorted((row.name, row.state) for row in state.list_tasks(filters=filters))


@simulated()
def test_each_task_appears_once_with_its_true_state(cluster, tmp_path):
    node = cluster.add_node(0, {"there": 1})
    failed = ftray.remote(broken).options(max_retries=2, retry_exceptions=True, **THERE).remote()
    ftray.wait([failed])
    running = ftray.remote(hang).options(**THERE).remote(tmp_path / "task")
    wait_for_file(tmp_path / "task")
    queued = ftray.remote(large).options(name="queued", **THERE).remote()
    dependent = ftray.remote(abs).remote(running)
    actor = ftray.remote(Sleeper).remote()
    calls = [actor.hang.remote(tmp_path / "call"), actor.pid.remote()]
    wait_for_file(tmp_path / "call")

    assert states() == [
        ("Sleeper.__init__", "FINISHED"), ("Sleeper.hang", "RUNNING"), ("Sleeper.pid", "SUBMITTED_TO_WORKER"),
        ("abs", "PENDING_ARGS_AVAIL"), ("broken", "FAILED"), ("hang", "RUNNING"), ("queued", "PENDING_NODE_ASSIGNMENT"),
    ]  # fmt: skip
    assert states(state="running") == [("Sleeper.hang", "RUNNING"), ("hang", "RUNNING")]
    assert states(node_id=id_of(node)) == [("broken", "FAILED"), ("hang", "RUNNING")]
    row = state.get_task(failed)
    assert (row.attempt_number, row.error_type, row.exception_type) == (2, "TASK_EXECUTION_EXCEPTION", "ValueError")
    assert "bad row" in row["error_message"] and row.creation_time_ms <= row.start_time_ms <= row.end_time_ms
    row = state.get_task(running)
    assert row.start_time_ms and row.end_time_ms is None and row.worker_pid and row.required_resources == {"there": 1}
    assert "1 there" in state.get_task(queued).reason and "1 argument" in state.get_task(dependent).reason
    assert state.get_task(calls[1]).reason == "queued in the actor"
    summary = state.summarize_tasks()["cluster"]
    assert (summary["total_tasks"], summary["total_actor_tasks"], summary["total_actor_scheduled"]) == (4, 2, 1)
    assert summary["summary"]["large"]["state_counts"] == {"PENDING_NODE_ASSIGNMENT": 1}

    with connection() as admin:
        with pytest.raises(errors.FtrayError, match="would kill the actor"):
            actions.cancel_task(admin, calls[0].hex()[:32], force=True)
        assert actions.cancel_task(admin, running.hex()[:32], force=True)["cancelled"]
        with pytest.raises(errors.TaskCancelledError):
            ftray.get(running)
        assert not actions.cancel_task(admin, running.hex()[:32])["cancelled"]
    assert state.get_task(running).error_type == "TASK_CANCELLED"
    ftray.kill(actor)


@simulated(settings={"task_events_max": 4})
def test_rows_are_bounded_and_outlive_their_owner_and_counts_are_complete(cluster):
    ftray.wait([ftray.remote(broken).remote()])
    parent = ftray.remote(nested).options(max_calls=1).remote(50)
    ftray.get(parent)
    system.sleep(2.0)  # virtual time
    assert not state.get_worker(state.get_task(parent).worker_id).is_alive
    children = state.list_tasks(filters=[("parent_task_id", "=", parent.hex()[:32])])
    assert 20 <= len(children) < 50 and {row.state for row in children} == {"FINISHED"}
    assert states(state="FAILED") == [("broken", "FAILED")]
    assert state.summarize_tasks()["cluster"]["summary"]["abs"]["state_counts"] == {"FINISHED": 50}


@simulated()
def test_a_failed_task_outlives_its_owners_node_which_an_operator_kills(cluster):
    node = cluster.add_node(0, {"there": 1})
    actor = ftray.remote(Sleeper).options(**THERE).remote()
    ftray.get(actor.fail_once.remote())
    system.sleep(5.0)  # virtual time, in which the history is stored
    node.expects_exit = True
    with connection() as admin:
        (head,) = state.list_nodes(filters=[("is_head_node", "=", True)])
        with pytest.raises(errors.FtrayError, match="the only head"):
            actions.kill_node(admin, head.node_id)
        assert actions.kill_node(admin, id_of(node)[:8])["killed"]
    assert cluster.wait_for_exit(node) == 0
    assert state.get_node(id_of(node)).state == "DEAD"
    wait_until(lambda: state.get_node(id_of(node)).end_time_ms, LIMIT_S)
    assert states(state="FAILED") == [("broken", "FAILED")]


@simulated(nodes=0, driver_on_head=False)
def test_a_node_is_reached_through_a_head_or_named(cluster):
    node = cluster.add_node(0, {"there": 1})
    held = ftray.remote(large).options(**THERE).remote()
    ftray.wait([held], fetch_local=False)
    world = cluster.world.cluster
    with connection() as admin:
        view = ClusterState(admin)
        report = view.memory()
        assert report["problems"] == [] and report["pinned_bytes"] == report["reachable_bytes"] > 1_000_000
        here = world.home.machine
        there = node.machine
        world.network.cut([(here, there), (there, here)])
        status = view.status()
        assert status["unanswered"] == [] and status["cluster"]["resources"]["total"]["there"] == 1
        node.process.freeze()
        began = system.monotonic()
        report = view.memory()
        assert system.monotonic() - began < 3.0  # virtual time
        assert [row["node_id"] for row in report["unanswered"]] == [id_of(node)] and report["problems"] == []
    world.network.heal([(here, there), (there, here)])
    cluster.kill_node(node)


@simulated(nodes=0)
def test_an_incomplete_answer_raises_or_warns(cluster):
    node = cluster.add_node(1)
    node.process.freeze()
    with pytest.raises(RayStateApiException, match=f"node {id_of(node)[:12]} on .* did not answer"):
        state.list_tasks()
    with pytest.warns(UserWarning, match="may be incomplete"):
        assert len(state.list_workers(filters=[("worker_type", "=", "DRIVER")], raise_on_missing_output=False)) == 1
    cluster.kill_node(node)


@simulated()
def test_an_actor_is_killed_by_name_and_restarts_only_on_request(cluster):
    actor = ftray.remote(Sleeper).options(name="cache", max_restarts=5, max_task_retries=-1).remote()
    waiting = ftray.remote(Sleeper).options(resources={"absent": 1}).remote()
    first = ftray.get(actor.pid.remote())
    started_ms = state.get_actor("cache").start_time_ms
    assert state.get_node(state.get_actor("cache").node_id).start_time_ms <= started_ms <= time.time() * 1000 + 1
    (row,) = state.list_actors(filters=[("state", "=", "PENDING_CREATION")])
    assert "1 absent" in row.reason and row.node_id is None
    with connection() as admin:
        assert actions.kill_actor(admin, "cache", restart=True)["state"] == "RESTARTING"
        wait_until(lambda: state.get_actor("cache").state == "ALIVE", LIMIT_S)
        assert state.get_actor("cache").pid != first and state.get_actor("cache").num_restarts == 1
        assert state.get_actor("cache").start_time_ms > started_ms
        assert actions.kill_actor(admin, "cache")["state"] == "DEAD"
        with pytest.raises(actions.NotFoundError, match="ftray list actors"):
            actions.kill_actor(admin, "nobody")
    with pytest.raises(errors.ActorDiedError, match="kill-actor"):
        wait_until(lambda: not ftray.get(actor.pid.remote()), LIMIT_S)
    counts = state.summarize_actors()["cluster"]["summary"]["Sleeper"]["state_counts"]
    assert counts == {"DEAD": 1, "PENDING_CREATION": 1}
    del waiting


@simulated()
def test_a_nested_function_is_listed_by_the_name_that_its_task_reports(cluster):
    @ftray.remote
    def convert():
        return ftray.get_runtime_context().get_task_name()

    assert ftray.get(convert.remote(), timeout=LIMIT_S) == "convert"
    (row,) = state.list_tasks(filters=[("name", "=", "convert")])
    assert row.func_or_class_name == "convert"
