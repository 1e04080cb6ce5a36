"""Ten bugs that were once fixed, planted again, and the CPU time that each generator of scenarios needs to find them.

`python tests/support/plants/replanted_bugs.py [CPU seconds for each generator]` repeats the measurement in
docs/internals/searches.md. `simulated/sim/test_replanted_bugs.py` shows that each plant is the bug that its commit
fixed.

Rejected: a search for each bug (ten times the cost, since nearly all seeds pass).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace
from support.plants.cluster_plants import skip, wrap

from ftray.base import system
from ftray.features.durable.actor.commits import Committer
from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.references.objects import IN_STORE
from ftray.owner.shell.objects.prefetching import Prefetch
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.raylet.objects.unreported_results import UnreportedResults
from ftray.raylet.workers.fork_client import ForkClient
from ftray.worker import main as worker_main
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Choices, Scenario, draw_scenario

FIRST_SEED = 800_000
CPU_S_MAX = 480.0
BUGS: dict[str, Callable[[], None]] = {}
"""The plants, by the commit that fixed the bug."""


def fixed_by(commit):
    return partial(BUGS.setdefault, commit)


@fixed_by("3f1ddc51")
def drained_object_of_a_dead_owner_is_never_freed():
    skip(UnreportedResults, "on_taken_over")


@fixed_by("82bc29b8")
def restarted_fork_server_gets_no_waiting_requests():
    send_queue = ForkClient._send_queue
    skip(ForkClient, "_send_queue")
    wrap(ForkClient, "send")(lambda original, client, *args: (original(client, *args), send_queue(client)))


@fixed_by("d4f55a7c")
def prefetch_to_no_node_never_completes():
    @wrap(Prefetch, "_advance")
    def advance(original, prefetch, object_id):
        entry = prefetch._runtime.entries.get(object_id)
        if entry is None or entry.state is not IN_STORE or prefetch._missing.get(object_id):
            original(prefetch, object_id)


@fixed_by("a40767e3")
def copies_of_unread_stream_items_are_never_freed():
    skip(Reconstruction, "on_unused")


@fixed_by("4d7dead4")
def replaced_durable_actor_holds_its_unread_replies():
    wrap(ActorCalls, "awaited_results")(lambda original, calls: original(calls) if calls.durable is None else [])

    @wrap(Committer, "_answer")
    def answer(original, commits, call):
        commits._replies = _Except(replies := commits._replies, is_read=lambda link: not link.closed)
        original(commits, call)
        commits._replies = replies


@fixed_by("ff96ae04")
def successor_cannot_listen_on_a_stale_socket():
    worker_main.system = _Except(system, unlink=lambda path: None)


@fixed_by("ebe3da3a")
def exiting_owner_frees_the_arguments_of_pending_tasks():
    @wrap(OwnershipTransfer, "_send_state")
    def send_state(original, transfer, *arguments):
        transfer._shared_references = _Except(transfer._shared_references, unfinished=lambda task_id: None)
        original(transfer, *arguments)


@fixed_by("551a6109")
def actor_holds_the_reply_on_a_broken_channel():
    @wrap(ActorCalls, "lost")
    def lost(original, calls):
        failed = original(calls)
        calls.unread = []
        return failed


@fixed_by("8918eb73")
def liveness_query_does_not_follow_a_process_to_its_successor():
    @wrap(Liveness, "on_raylet_report")
    def on_raylet_report(original, liveness, message):
        if message.endpoint:
            liveness._successors[message.worker_id] = message.endpoint
        original(liveness, replace(message, endpoint=""))


class _Except:
    """Stands for an object, except for some of its attributes. Only the one user that gets it sees them."""

    def __init__(self, real, **attributes):
        vars(self).update({name: getattr(real, name) and value for name, value in attributes.items()}, _real=real)

    def __getattr__(self, name):
        return getattr(self._real, name)


# --- measuring --------------------------------------------------------------------------------------------------------


@dataclass
class Search:
    """One generator's search, with all bugs planted that it has not found yet."""

    name: str
    choices: Choices
    seeds: int = 0
    cpu_s: float = 0.0
    """Of drawing and running the seeds. The runs that attribute a failure do not count."""
    found: dict[str, str] = field(default_factory=dict)

    @property
    def planted(self) -> list[str]:
        return [commit for commit in BUGS if commit not in self.found]

    @property
    def cost(self) -> str:
        return f"{self.seeds} seeds, {self.cpu_s:.0f} s"

    def run_next_seed(self) -> None:
        began_s = _cpu_s()
        scenario = draw_scenario(FIRST_SEED + self.seeds, self.choices)
        message = failure(scenario, self.planted)
        self.seeds += 1
        self.cpu_s += _cpu_s() - began_s
        if message:
            print(f"{self.name}, seed {scenario.seed}, after {self.cost}: {self._attribute(scenario)}\n    {message}")

    def _attribute(self, scenario: Scenario) -> str:
        if failure(scenario, ()):
            return "FAILS WITH NO PLANT"
        commits = []
        for commit in self.planted:
            if failure(scenario, [commit]):
                commits.append(commit)
                self.found[commit] = self.cost
                if not failure(scenario, self.planted):
                    break
        return " and ".join(commits) or "fails only with several plants"


def failure(scenario: Scenario, commits: Iterable[str]) -> str:
    """The message of the scenario's failure with these bugs. Empty if it passes."""
    return run_scenario(scenario, prepare=lambda: [BUGS[commit]() for commit in commits]).message


def _cpu_s() -> float:
    """User and system time of this process and of the runs that it has forked."""
    return sum(os.times()[:4])


def measure(cpu_s_max: float = CPU_S_MAX) -> None:
    """The searches take turns, so that other load on the machine slows both alike. Ctrl-C ends them early."""
    searches = [Search("--no-swarm", Choices(swarm=False)), Search("default", Choices())]
    with suppress(KeyboardInterrupt):
        while unfinished := [each for each in searches if each.planted and each.cpu_s < cpu_s_max]:
            min(unfinished, key=lambda each: each.cpu_s).run_next_seed()
    print("| fix | bug | `--no-swarm` | default |\n| --- | --- | --- | --- |")
    for commit, plant in BUGS.items():
        costs = (each.found.get(commit, f"not found in {each.cost}") for each in searches)
        print(f"| `{commit}` | {plant.__name__.replace('_', ' ')} | {' | '.join(costs)} |")


if __name__ == "__main__":
    measure(*map(float, sys.argv[1:]))
