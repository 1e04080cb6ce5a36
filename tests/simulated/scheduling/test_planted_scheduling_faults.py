"""The scheduling oracle finds each fault that the scheduler once had, when it is planted again."""

from __future__ import annotations

import pytest

from ftray.gcs.state.waiting_lines import WaitingLines
from ftray.owner.shell.submission import resubmission
from ftray.owner.shell.submission.cut_off_calls import CutOffCalls
from ftray.owner.shell.submission.fences import Fences
from ftray.owner.shell.submission.lease_requests import LeaseRequests
from ftray.owner.tasks import heap_estimates, siblings
from ftray.owner.tasks.order import TaskOrder
from ftray.owner.tasks.pipelines import Consumer, Consumers
from ftray.owner.tasks.policy import OwnerPolicy
from ftray.owner.tasks.stored_results import StoredResults
from ftray.raylet.leasing.fences import LeaseFences
from ftray.raylet.scheduling.admission import BlockedWorkerLimit
from ftray.raylet.scheduling.leases import LeaseScheduler
from ftray.raylet.scheduling.reservations import Reservations
from property_tests.searches.scheduling.search import EFFICIENCY, SchedulingSearch

pytestmark = pytest.mark.slow

SEEDS = range(12)


def do_nothing(*arguments):
    pass


def the_largest_sample_is_the_estimate():
    heap_estimates._History.estimate = lambda self, unreported: self.largest_bytes


def all_consumers_share_one_budget():
    class AnyActor:
        advances = True

    Consumers.of_results = Consumers.of_reader = lambda self, task: Consumer(actor=AnyActor)


def readers_go_first_in_an_empty_store():
    StoredResults.room_bytes = lambda self, node_id: 0
    TaskOrder._take_along = TaskOrder._is_iteration = do_nothing


def blocked_workers_hold_back_their_whole_class():
    BlockedWorkerLimit.holds = BlockedWorkerLimit.grows_by
    OwnerPolicy._on_class_stalled = do_nothing


def a_rerun_queues_last():
    resubmission.make_urgent = do_nothing


def reservations_expire():
    review = Reservations.review

    def review_and_expire(self, now_ms, *arguments):
        review(self, now_ms, *arguments)
        for shape, reservation in self.by_shape.items():
            if now_ms - reservation.since_ms > 500:
                self._stuck.update(self._holders.of(shape.names[0]))

    Reservations.review = review_and_expire
    Reservations.on_lease_ended = do_nothing


def shares_are_counted_by_owner():
    intern = LeaseScheduler._intern
    LeaseScheduler._intern = lambda self, request, job_id=None, *rest: intern(self, request, job_id and b"all", *rest)


def only_workers_give_back_tasks():
    Fences.tick = do_nothing


def only_owners_return_leases():
    LeaseFences._revoke_idle = do_nothing


def all_siblings_ask():
    siblings.ASKING_MIN = siblings.ASKING_MAX = 1_000


def all_waiting_requests_are_searched():
    on_freed = WaitingLines.on_freed
    WaitingLines.on_freed = lambda self, resources: on_freed(self, None)


def idle_leases_wait_for_a_tick():
    LeaseRequests.return_idle_soon = do_nothing


def lost_nodes_count_as_crashes():
    CutOffCalls.on_restarted = do_nothing


FAULTS = {
    "own_amounts": all_siblings_ask,
    "queued_groups": all_waiting_requests_are_searched,
    "submitting_actors": idle_leases_wait_for_a_tick,
    "async_actor_losses": lost_nodes_count_as_crashes,
    "large_input": the_largest_sample_is_the_estimate,
    "long_reader": all_consumers_share_one_budget,
    "actors_in_turn": all_consumers_share_one_budget,
    "chains": readers_go_first_in_an_empty_store,
    "blocked_tasks": blocked_workers_hold_back_their_whole_class,
    "lost_result": a_rerun_queues_last,
    "group": reservations_expire,
    "jobs": shares_are_counted_by_owner,
    "held_gil": only_workers_give_back_tasks,
    "suspended_driver": only_owners_return_leases,
}


@pytest.mark.parametrize("kind", FAULTS)
def test_the_oracle_finds_a_planted_fault(kind):
    search = SchedulingSearch((kind,), prepare=FAULTS[kind])
    failure = next((result for result in map(search.run, SEEDS) if not result.ok), None)
    assert failure is not None
    assert failure.kind == EFFICIENCY, str(failure)
