"""Defects to plant into owners and raylets, each of which random simulated scenarios must find.

A plant runs in the forked process of one seed, so nothing has to be undone. It wraps methods instead of copying them.
`python tests/support/plants/cluster_plants.py [name ...]` measures the hit rates from which the bounds follow.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass

from ftray.base.wire.owner_messages import CopyRecords
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.log.records import DurableLog
from ftray.features.progress.saved import Saved
from ftray.features.succession.logic.node import NodeSuccession
from ftray.features.succession.logic.records import incarnation_key
from ftray.features.succession.worker.shared_references import SharedReferences
from ftray.gcs.history.cluster_events import ClusterEvents
from ftray.gcs.history.losses import Losses
from ftray.gcs.state.abandoned_groups import AbandonedGroups
from ftray.owner.lineage.references import LineageReferences
from ftray.owner.lineage.table import Lineage
from ftray.owner.references.table import ReferenceTable, TaskMayReply
from ftray.raylet.cluster.peer_server import PeerServer
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.transfers import Fetched, Sent
from ftray.raylet.raylet import Raylet
from ftray.store.copy_placement import Domains
from property_tests.searches.cluster.runner import Report, run_scenario
from property_tests.searches.cluster.scenario import Choices, draw_scenario

MISS_CHANCE = 1e-4
FREED = "owner has freed|raised (ObjectFreedError|ObjectLostError|OwnerDiedError)"
NO_LINEAGE = "KeyError|raised ObjectReconstructionFailed"
DEFECTS: dict[str, Defect] = {}


@dataclass(frozen=True)
class Defect:
    plant: Callable[[], None]
    choices: Choices
    symptom: str
    """A pattern for the failure, so that a plant that no longer fits the code does not count as found."""
    seeds_max: int | None
    """Twice what `measure` has asked for. None if the defect is too rare for the test suite, and only measured."""

    def found_by(self, seed: int) -> Report | None:
        """The failure of this seed, if it has the symptom and the seed passes without the defect."""
        scenario = draw_scenario(seed, self.choices)
        report = run_scenario(scenario, prepare=self.plant)
        assert report.signature != "aborted" or "CPU time" in report.message, report.message
        return report if re.search(self.symptom, report.message) and run_scenario(scenario).ok else None


def defect(symptom, seeds_max, faults="", durable=False, swarm=False, **choices):
    def register(plant):
        groups = tuple(faults.split())
        chosen = Choices(heads=1, groups=groups, durable=durable, transfers=False, swarm=swarm, **choices)
        DEFECTS[plant.__name__] = Defect(plant, chosen, symptom, seeds_max)
        return plant

    return register


def wrap(cls, name):
    """Replaces a method with the decorated function, whose first argument is the original."""
    original = getattr(cls, name)
    return lambda wrapper: setattr(cls, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def skip(cls, name, result=None):
    wrap(cls, name)(lambda *args, **kwargs: result)


# --- ownership --------------------------------------------------------------------------------------------------------


@defect(FREED, 110, calls=25)
def owner_does_not_record_borrowers():
    skip(ReferenceTable, "borrower_added", True)


@defect(FREED, 180, calls=25)
def reply_does_not_hold_its_references():
    skip(ReferenceTable, "hand_off")


@defect(FREED, None, calls=15)
def reply_leaves_before_the_borrower_is_registered():
    @wrap(ReferenceTable, "_register")
    def register(original, table, object_id, entry, cover=None):
        is_reply = isinstance(getattr(cover, "effect", None), TaskMayReply)
        original(table, object_id, entry, None if is_reply else cover)

    wrap(ReferenceTable, "end_task")(lambda original, *args: original(*args) or True)


@defect("never released: references", 700, "crash", calls=25)
def dead_borrower_is_not_released():
    skip(ReferenceTable, "process_died")


# --- lineage ----------------------------------------------------------------------------------------------------------


@defect(NO_LINEAGE, 90, "crash", calls=15)
def lineage_is_released_while_a_consumer_needs_it():
    @wrap(Lineage, "freed")
    def freed(original, lineage, object_id):
        if found := lineage.of(object_id):
            found.needed_by.clear()
        return original(lineage, object_id)


@defect(NO_LINEAGE, 90, "crash", calls=15)
def lineage_does_not_hold_arguments_that_cannot_be_rebuilt():
    @wrap(LineageReferences, "remember")
    def remember(original, rebuilds, task, *args):
        result = original(rebuilds, task, *args)
        rebuilds.forget(filter(None, [rebuilds._lineage.of(task.task_id)]))
        return result


@defect(r"ran \d+ times|MaxAttemptsExceededError; allowed", None, "crash", calls=15)
def shared_input_is_rebuilt_for_each_consumer():
    skip(LineageReferences, "_retain")


@defect("never released: (references|lineage)", 40, calls=6)
def lineage_is_never_released():
    skip(Lineage, "freed", ())


# --- leases -----------------------------------------------------------------------------------------------------------


@defect("never released|hangs", 400, calls=15)
def only_the_first_of_several_leases_is_returned():
    wrap(Leases, "end_returned")(lambda original, leases, client, lease_ids: original(leases, client, lease_ids[:1]))


@defect("never released|hangs", 40, "crash", calls=10)
def lease_outlives_its_worker():
    wrap(Leases, "on_worker_gone")(lambda original, leases, worker_id, client: original(leases, worker_id, None))


@defect("hangs", 430, calls=25, nodes=2)
def blocked_worker_keeps_its_cpu():
    skip(Leases, "set_blocked")


@defect("is taken|the actor is dead", None, "crash", calls=25)
def restarted_actor_keeps_its_former_placement_group():
    skip(AbandonedGroups, "plan", ())


# --- transfers --------------------------------------------------------------------------------------------------------


@defect("without a pin", 30, calls=15)
def memory_is_unpinned_while_it_is_sent():
    @wrap(PullManager, "_on_pinned")
    def found(original, pulls, message, *args):
        original(pulls, message, *args)
        if getattr(message, "request", None) in pulls._sending:
            sent(pulls, Sent(message.request))

    sent = PullManager._on_sent
    wrap(PullManager, "_on_sent")(lambda original, pulls, done: done.number in pulls._sending and original(pulls, done))


@defect("length:checksum|raised SerializationError", 160, "crash", calls=10)
def interrupted_fetch_is_sealed():
    @wrap(PullManager, "_on_fetched")
    def fetched(original, pulls, done):
        original(pulls, Fetched(done.number) if done.error and not done.cancelled else done)


@defect("never released: objects", 30, calls=6)
def copies_are_not_freed_with_their_object():
    wrap(PullManager, "_forward_free")(
        lambda original, pulls, owner, by_node, object_ids: original(pulls, owner, by_node, ())
    )


# --- fencing ----------------------------------------------------------------------------------------------------------


@defect("was fenced, and still serves", 180, "cut", calls=6, nodes=2)
def fenced_node_keeps_its_workers_and_actors():
    @wrap(Raylet, "on_fenced")
    def on_fenced(original, raylet, *args):
        clients = raylet.clients
        kept, clients.by_id = clients.by_id, {}
        original(raylet, *args)
        clients.by_id = kept


@defect("never released", 290, "cut", calls=6, nodes=2)
def fenced_node_keeps_what_other_nodes_had_there():
    skip(PeerServer, "on_fenced")


# --- durability -------------------------------------------------------------------------------------------------------


@defect("lost the effect|remembers the calls|raised KeyError|Empty ended", 200, "crash", durable=True, calls=10)
def reply_leaves_before_its_commit():
    @wrap(Committer, "_send")
    def send(original, commits, record, on_held):
        reactor = commits._runtime.reactor
        reactor.call_later(0, on_held)
        reactor.call_later(50, lambda: (original(commits, record, bool), reactor.flush_dirty()))


@defect("has taken effect 2 times|raised KeyError|would take effect twice", 520, "crash", durable=True, calls=10)
def repeated_call_takes_effect_again():
    skip(DurableLog, "reply")


@defect("two successors", 200, "crash", durable=True, calls=10)
def record_replica_starts_a_second_successor():
    """The replica of an owner's records reacts to the crash of its process, as its own node does."""

    @wrap(NodeSuccession, "on_message")
    def on_message(original, node, sender, message, payload):
        original(node, sender, message, payload)
        if type(message) is CopyRecords and message.generation:
            held = node.replica.copy_of(incarnation_key(sender, message.incarnation), message.worker_id)
            if held and node.owners.is_latest(message.worker_id, held.moves):
                node.owners.take_over(message.worker_id, held)


@defect("raised OwnerDiedError", 100, "crash", durable=True, calls=10)
def shared_references_are_not_recorded():
    skip(SharedReferences, "holds_back_references", False)


# --- spot nodes -------------------------------------------------------------------------------------------------------


@defect("raised (ActorDiedError|OwnerDiedError|Object)|ActorDiedError ended", None, "spot", durable=True, calls=10)
def copies_ignore_stable_nodes():
    @wrap(Domains, "rank")
    def rank(original, domains, *args, **kwargs):
        blind = Domains()
        for node_id, domain in domains.by_node.items():
            blind.add(node_id, domain._replace(is_stable=False))
        return original(blind, *args, **kwargs)


@defect("loaded .* after .* was saved", None, "freeze cut", swarm=True, calls=6)
def holder_takes_a_lower_rank():
    @wrap(Saved, "wants")
    def wants(original, saved, rank, index):
        if index == 0:
            saved.rank = saved._staged_rank = ()
        return original(saved, rank, index)


# --- the history -----------------------------------------------------------------------------------------------------


@defect("an incident does not end", 100, "crash", calls=10)
def recoveries_are_not_recorded():
    @wrap(Losses, "settle")
    def settle(original, losses, thing_id, *args):
        losses.open.pop(thing_id, None)
        return ""


@defect("lacks the end of node", 100, "crash", calls=10)
def deaths_of_nodes_are_not_recorded():
    skip(ClusterEvents, "_on_node")


# --- measuring --------------------------------------------------------------------------------------------------------


def seeds_needed(hits: int, seeds: int) -> int:
    """The bound for a miss with `MISS_CHANCE`, if the true rate is at the low end of a 95 % Wilson interval."""
    z = 1.96
    rate = (hits + z * z / 2 - z * math.sqrt(hits * (seeds - hits) / seeds + z * z / 4)) / (seeds + z * z)
    return math.ceil(math.log(MISS_CHANCE) / math.log(1 - rate))


def measure(name: str, hits_wanted: int = 8, seeds_max: int = 500) -> None:
    hits = seeds = 0
    while hits < hits_wanted and seeds < seeds_max:
        hits += DEFECTS[name].found_by(seeds) is not None
        seeds += 1
    print(f"{name}: {hits} of {seeds} seeds; needs a bound of {seeds_needed(hits, seeds) if hits else 'unknown size'}")


if __name__ == "__main__":
    for each in sys.argv[1:] or DEFECTS:
        measure(each)
