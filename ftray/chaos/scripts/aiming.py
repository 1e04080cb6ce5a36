"""The default plan for a program: one fault in each run, aimed at a call that the undisturbed runs have shown.

Role: pure.

Rules
- One fault costs each task and actor at most one retry or restart, so no positive limit is ever exceeded, however long
  a task is.
- A task without a retry to spend is spared. An actor that cannot restart is not: that is the default, and so rarely a
  decision.
- The faults that find most come first, because a long program has time for only a few.

Rejected: faults by the clock (they miss short calls, and hit a long one until its retries are spent).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

from ftray.chaos.verdicts.diagnosis import Callee, listed

if TYPE_CHECKING:
    from random import Random

NAMES_MAX = 5
REPLAYING_ACTORS_MAX = 2
HALVED_MS_MIN = 10.0
"""A shorter call cannot be hit in its middle."""

Target = Literal["worker", "actor", "node", "leader", "driver"]
Moment = Literal["middle", "between", "end", "after"]
"""When a fault strikes. The values mean, in order: while the call runs; before its own last call of an actor; when it
has run and not replied; when it has replied."""


class Site(msgspec.Struct, frozen=True):
    """A function, or a method of an actor class, as an undisturbed run used it."""

    name: str
    callee: Callee
    calls: int
    took_ms: float = 0.0
    attempts: int = 0
    """The most retries that a call needed without faults."""
    last_call: str = ""
    """The last actor method that the site calls, if it calls several. That method typically releases or acknowledges
    something."""

    @property
    def spared(self) -> bool:
        return not self.callee.actor and 0 <= self.callee.retries <= self.attempts


class Aim(msgspec.Struct, frozen=True):
    """A fault that is tied to a call."""

    target: Target
    site: Site
    call: int
    """The number of the call, counted from 1, in the order in which the site's calls start."""
    moment: Moment
    after_ms: float = 0.0
    """The time since the start of the call, if the moment is `middle`."""

    def described(self, moment: Moment) -> str:
        """Describes the fault. `moment` is when it hit: a call may end sooner than expected."""
        call = f"call {self.call} of {self.site.name}"
        when = {
            "middle": f"while {call} ran",
            "between": f"while {call} ran and before it called {self.site.last_call}",
            "end": f"after {call} had run and before it replied",
            "after": f"just after {call}",
        }
        if self.target == "driver":
            return f"the driver was killed {when[moment]}, and started again"
        victim = {"worker": "a worker", "actor": "an actor", "node": "a node", "leader": "the leading head"}
        return f"{victim[self.target]} was killed {when[moment]}"


def aims(sites: Sequence[Site], rng: Random, machines: bool = True) -> Iterator[Aim]:
    """Endless, unless nothing may be hit. `sites` are in the order of their first calls. `machines`: whether nodes and
    heads may be killed."""
    able = [site for site in sites if not site.spared]
    machines = machines and len(able) == len(sites)  # a node or head may be running a spared task

    def aim(site: Site, moment: Moment, target: Target | None = None, low: float = 0.5, high: float = 0.9) -> Aim:
        call = min(site.calls, 1 + int(site.calls * rng.uniform(low, high)))
        after_ms = site.took_ms * (rng.uniform(0.4, 0.6) if low else rng.random())
        return Aim(target or ("actor" if site.callee.actor else "worker"), site, call, moment, after_ms)

    ends = [aim(site, "end") for site in _most_fragile_first(able)]
    long = sorted((site for site in able if site.took_ms >= HALVED_MS_MIN), key=lambda site: site.callee.actor)
    middles = [aim(site, "middle", low=0.2, high=0.7) for site in long]
    betweens = [aim(site, "between", low=0.2, high=0.7) for site in able if site.last_call]
    # Objects are made early and read later. A reader that dies with their node needs them again.
    nodes: list[Aim] = []
    leader: list[Aim] = []
    if machines and able:
        nodes = [aim(site, "end", "node") for site in able[1:]]
        nodes.insert(1, aim(able[0], "after", "node", 0.6, 1.0))
        leader = [aim(able[0], "middle", "leader")]
    yield from (*ends[:2], *betweens[:1], *ends[2:3], *nodes[:1], *middles[:1], *ends[3:5], *betweens[1:2])
    yield from (*middles[1:2], *nodes[1:2], *leader, *ends[5:], *betweens[2:], *middles[2:], *nodes[2:])
    while able:
        site = rng.choice(able)
        moments: list[Moment] = ["end", "middle", "after"]
        if machines and rng.random() < 0.3:
            yield aim(site, rng.choice(moments), "node", 0, 1)
        else:
            yield aim(site, rng.choice(moments if site.callee.actor else moments[:2]), None, 0, 1)


def required_aims(sites: Sequence[Site], resumable: bool) -> list[Aim]:
    """The faults that a plan has however short it is: those that restart the driver, and those that cause a replay."""
    found = []
    if resumable and sites:
        # In the middle, some work is left to resume. At the end, all that can be skipped or repeated has been done.
        busiest = max(sites, key=lambda site: site.calls)
        found.append(Aim("driver", busiest, busiest.calls // 2 + 1, "end"))
        found.append(Aim("driver", sites[-1], sites[-1].calls, "end"))
    # Only committed calls are replayed, and an actor's last call has the most before it.
    last_sites = {site.callee: site for site in sites if site.callee.replays}
    found += [Aim("actor", site, site.calls, "end") for site in last_sites.values()][:REPLAYING_ACTORS_MAX]
    return list(dict.fromkeys(found))


def _most_fragile_first(sites: Sequence[Site]) -> list[Site]:
    """Orders the sites: the busiest one of each actor, of each task and of each durable actor, and then the others."""
    # An actor has most to forget late. Side effects are usually in the last stage of a pipeline.
    busiest = {site.callee: site for site in sorted(sites, key=lambda site: site.calls)}
    first = sorted(
        (site for site in reversed(sites) if busiest[site.callee] is site),
        key=lambda site: 2 if site.callee.durable else 0 if site.callee.actor else 1,
    )
    return [*first, *(site for site in sites if site not in first)]


def gaps(sites: Sequence[Site], injected: Sequence[Aim]) -> list[str]:
    """What the faults have left out, each to follow "not checked:"."""
    found = []
    if spared := sorted({site.name for site in sites if site.spared}):
        found.append(
            f"the death of {listed(spared, NAMES_MAX)}, which has no retries left (max_retries), and of nodes and "
            "heads: such a death fails the call"
        )
    hit = {aim.site.name for aim in injected if aim.target not in ("leader", "driver") and aim.moment != "after"}
    if missed := sorted({site.name for site in sites if not site.spared} - hit):
        found.append(f"a death during {listed(missed, NAMES_MAX)}, which no fault struck: raise --duration")
    return found
