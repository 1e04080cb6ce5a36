"""Each plant of `replanted_bugs.py` fails a regression test of the fix that it undoes.

Some of these regression tests are defined here, and the others in the folders of their features.
"""

from __future__ import annotations

import inspect
import signal
from functools import partial

import pytest
from simulated.succession import test_owner_crashes as crashes
from simulated.tasks import test_broken_channels as channels
from support.plants.replanted_bugs import BUGS
from support.processes import wait_for_file, wait_until
from support.simulated import copies, owners
from support.simulated import durable_actors as durable
from support.simulation import TIMEOUT_S, id_of, simulated
from unit.worker import test_worker_liveness as liveness

import ftray
from ftray.sim.cluster.isolation import RunAbortedError, isolated
from ftray.util import prefetch
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy

SIZE = 300_000


def takeovers_of(host):
    return host.node.features.succession.logic.takeovers


@simulated(nodes=0)
def test_a_drained_object_is_freed_if_its_owners_node_has_already_died(cluster):
    home = cluster.add_node(resources={"home": 1})
    store = cluster.add_node(resources={"store": 1})

    def keep_result(maker):
        maker.kept = owners.make.options(resources={"store": 1}).remote(b"x", SIZE)
        ftray.wait([maker.kept], fetch_local=False)

    maker = owners.Maker.options(resources={"home": 1}).remote()
    ftray.get(maker.run.remote(keep_result))
    slow = takeovers_of(store)
    slow._on_replica = lambda key, replica: slow._pause(key)  # Its reads fail, so it keeps the object.
    cluster.kill_node(home)
    wait_until(lambda: slow.undecided, TIMEOUT_S, "the death is known")
    cluster.add_node()
    cluster.begin_drain(store)
    migration = store.node.raylet.migration
    wait_until(lambda: migration._unacknowledged, TIMEOUT_S, "another node has taken the object")
    cluster.kill_node(store)


@simulated(nodes=0)
def test_a_successor_that_is_requested_while_the_fork_server_is_down_starts(cluster):
    maker = owners.Maker.remote()
    (ref,) = ftray.get(maker.put.remote(b"small"))
    cluster.process(*ftray.get(maker.where.remote())).parent.send_signal(signal.SIGKILL)
    ((_, raylet),) = owners.raylets(cluster)
    wait_until(lambda: ref.wire().owner in raylet.successors.owners.serving(), 10.0, "a successor is ready")
    assert ftray.get(ref) == b"small"


@simulated(nodes=0)
def test_a_prefetch_to_no_node_completes(cluster):
    assert prefetch(ftray.put(bytes(SIZE)), nodes=[]).result(TIMEOUT_S) is None


@simulated(nodes=1)
def test_the_copies_of_a_released_item_that_a_backup_replays_are_freed(cluster, tmp_path):
    first = cluster.add_node(resources=copies.PLACES)

    @ftray.remote(**copies.THERE, copies=2)
    def items():
        yield bytes(SIZE)
        if not ftray.get_runtime_context().get_attempt_number():
            wait_for_file(tmp_path / "healed", TIMEOUT_S)
        yield b"last"

    stream = items.remote()
    copies.expect_copies(cluster, next(stream).binary(), 0)
    cluster.add_node(resources=copies.PLACES)
    heal = copies.isolate(cluster, first)
    assert ftray.get(list(stream)) == [b"last"]
    heal()
    (tmp_path / "healed").touch()


@simulated(nodes=2)
def test_a_replaced_durable_actor_releases_the_references_in_its_unread_reply(cluster):
    first = cluster.add_node()
    prefers_first = NodeAffinitySchedulingStrategy(id_of(first), soft=True)
    actor = ftray.remote(durable=True, scheduling_strategy=prefers_first)(durable.Ledger).remote()
    assert durable.place_of(cluster, actor)[0] is first
    link = actor._ftray_calls.link
    link.handler = deaf = durable.Deaf(link.handler)
    reply = actor.__ftray_call__.remote(lambda ledger: [ftray.put("value")])
    wait_until(lambda: deaf.heard, TIMEOUT_S, "the reply is dropped")
    heal = copies.isolate(cluster, first)
    refs = ftray.get(reply)
    heal()
    assert ftray.get(refs) == ["value"]


REGRESSION_TESTS = {
    "3f1ddc51": (test_a_drained_object_is_freed_if_its_owners_node_has_already_died, "never released: objects"),
    "82bc29b8": (test_a_successor_that_is_requested_while_the_fork_server_is_down_starts, "s: a successor is ready"),
    "d4f55a7c": (test_a_prefetch_to_no_node_completes, "TimeoutError ended"),
    "a40767e3": (test_the_copies_of_a_released_item_that_a_backup_replays_are_freed, "released: objects with copies"),
    "4d7dead4": (test_a_replaced_durable_actor_releases_the_references_in_its_unread_reply, "not yet acknowledged"),
    "ff96ae04": (crashes.test_a_successor_starts_where_an_earlier_one_has_left_its_socket, "Address already in use"),
    "ebe3da3a": (crashes.test_a_task_that_is_pending_when_its_owner_exits_keeps_its_arguments, "its owner freed it"),
    "551a6109": (
        partial(channels.test_an_actor_releases_the_references_in_a_reply_that_was_never_read, retries=0),
        "s: the actor releases the reference",
    ),
    "8918eb73": (liveness.test_the_query_about_a_process_follows_it_to_its_successor, "assert sent =="),
}
"""Each with a pattern for its failure, so that a plant that no longer fits the code does not count."""


@pytest.mark.parametrize("commit", BUGS)
def test_the_plant_fails_the_regression_test_of_its_fix(commit, tmp_path):
    test, symptom = REGRESSION_TESTS[commit]
    fixtures = {"tmp_path": tmp_path} if "tmp_path" in inspect.signature(test).parameters else {}
    with pytest.raises(RunAbortedError, match=symptom):
        isolated(lambda: (BUGS[commit](), test(**fixtures)))
