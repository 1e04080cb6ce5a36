"""Aims faults at the calls of a user's program, for `ftray chaos run` and `ftray sim run`.

Role: pure. An undisturbed run shows the `Site`s: the functions and methods that the program calls. An `Aim` ties a
fault to a moment in one call of a site. `scripts/triggers.py` fires aims in real workers, and
`sim/user/inside/triggers.py` in simulated ones.

A real run takes seconds, so `ranked` gives one fault for each run, and those that find most come first. A simulated run
is cheap, so `drawn` gives a few random faults for each seed. It chooses a site first and then one of its calls, so that
the one call that publishes a result is hit as often as the thousand that compute it.

Rules of the ranked plan
- One fault costs each task and actor at most one retry or restart, so no positive limit is ever exceeded, however long
  a task is.
- A task without a retry to spend is spared. An actor that cannot restart is not: that is the default, and so rarely a
  decision.

Rejected: faults by the clock (they miss short calls, and hit a long one until its retries are spent).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from ftray.base.user_input.files import suggest_names
from ftray.chaos.faults import FaultKind as Kind
from ftray.chaos.verdicts.diagnosis import Callee, listed

if TYPE_CHECKING:
    from random import Random

NAMES_MAX = 5
REPLAYING_ACTORS_MAX = 2
HALVED_MS_MIN = 10.0
"""A shorter real call cannot be hit in its middle."""
COMMITTED_MS = 50.0
"""The time after which the driver has stored the results of the calls that have ended."""
WEIGHTS = {
    Kind.KILL_WORKER: 6.0, Kind.KILL_NODE: 4.0, Kind.POWER_LOSS: 1.0, Kind.DRAIN: 1.5, Kind.FREEZE_WORKER: 1.0,
    Kind.FREEZE_NODE: 1.0, Kind.OUTAGE: 1.5, Kind.KILL_GROUP: 0.5, Kind.KILL_NODES: 1.0, Kind.PREEMPT_GROUP: 0.25,
    Kind.PREEMPT_NODES: 0.5,
}  # fmt: skip
KINDS = (*WEIGHTS, Kind.KILL_DRIVER)
GROUPS = {
    "crash": (Kind.KILL_WORKER, Kind.KILL_NODE, Kind.POWER_LOSS),
    "freeze": (Kind.FREEZE_WORKER, Kind.FREEZE_NODE),
    "cut": (Kind.OUTAGE,),
    "spot": tuple(kind for kind in WEIGHTS if kind.takes_group),
    "all": KINDS,
    "none": (),
}
DEFAULT_KINDS = (Kind.KILL_WORKER, Kind.KILL_NODE, Kind.KILL_DRIVER)
"""The kinds that are drawn by default. The others take seconds, which a correct program's timeouts may not allow."""
FAULT_COUNTS = (1, 1, 2, 2, 3)
AGAIN_SHARE = 0.25
"""The share of a seed's later faults that hit the retry that the previous one has caused."""
SENT_MS = 10.0
"""The time after which the items of a generator have reached their reader."""
DECLARED_DEAD_MS = (11_000.0, 15_000.0)
RESTART_EVERY = 2
"""One of this many seeds restarts the driver of a resumable program."""

Moment = Literal["start", "write", "yield", "during", "between", "ran", "replied"]
"""When in a call a fault strikes. The values mean, in order: the call is about to run; it makes its `step`th change to
files; it has yielded `step` items; it has run for `delay_ms`; it is about to call the actor method `before`; it has run
and not replied; it has replied."""


@dataclass
class Site:
    """A function, or a method of an actor class, as an undisturbed run used it."""

    name: str
    callee: Callee
    calls: int = 0
    duration_ms: float = 0.0
    """The duration of the median call on real processes, and of the longest one in the simulator."""
    attempts: int = 0
    """The most retries that a call needed without faults."""
    last_call: str = ""
    """The last actor method that the site calls, if it calls several. That method typically releases or acknowledges
    something."""
    writes: int = 0
    """The most changes to files in one call."""
    yields: int = 0
    """The most items of one call."""

    @property
    def spared(self) -> bool:
        return not self.callee.actor and 0 <= self.callee.retries <= self.attempts


@dataclass(frozen=True)
class Aim:
    """A fault that is tied to a call of the site `name`."""

    kind: Kind
    name: str
    call: int
    """The number of the call, counted from 1, in the order in which the site's calls start."""
    moment: Moment = "ran"
    step: int = 0
    delay_ms: float = 0.0
    duration_ms: float = 0.0
    again: bool = False
    """Whether the fault waits for the second run of that call."""
    number: int = 0
    """The fault's place in its seed's plan, from 1."""
    before: str = ""

    @property
    def victim(self) -> str:
        """The function or method that the fault interrupts, or else the driver."""
        return "the driver" if self.kind == Kind.KILL_DRIVER else self.name

    @property
    def interrupts(self) -> bool:
        """Whether the fault strikes a call that has begun and not replied."""
        return self.moment not in ("start", "replied")


# --- the ranked plan --------------------------------------------------------------------------------------------------


def ranked(sites: Sequence[Site], rng: Random, machines: bool = True) -> Iterator[Aim]:
    """Yields faults, the most telling first, and without end unless nothing may be hit. `sites` are in the order of
    their first calls. `machines`: whether nodes and heads may be killed."""
    able = [site for site in sites if not site.spared]
    machines = machines and len(able) == len(sites)  # a node or head may be running a spared task

    def aim(site: Site, moment: Moment, kind: Kind | None = None, low: float = 0.5, high: float = 0.9) -> Aim:
        call = min(site.calls, 1 + int(site.calls * rng.uniform(low, high)))
        delay_ms = site.duration_ms * (rng.uniform(0.4, 0.6) if low else rng.random())
        kind = kind or (Kind.KILL_ACTOR if site.callee.actor else Kind.KILL_WORKER)
        return Aim(kind, site.name, call, moment, delay_ms=delay_ms, before=site.last_call * (moment == "between"))

    ends = [aim(site, "ran") for site in _most_fragile_first(able)]
    long = sorted((site for site in able if site.duration_ms >= HALVED_MS_MIN), key=lambda site: site.callee.actor)
    middles = [aim(site, "during", low=0.2, high=0.7) for site in long]
    betweens = [aim(site, "between", low=0.2, high=0.7) for site in able if site.last_call]
    # Objects are made early and read later. A reader that dies with their node needs them again.
    nodes: list[Aim] = []
    leader: list[Aim] = []
    if machines and able:
        nodes = [aim(site, "ran", Kind.KILL_NODE) for site in able[1:]]
        nodes.insert(1, aim(able[0], "replied", Kind.KILL_NODE, 0.6, 1.0))
        leader = [aim(able[0], "during", Kind.KILL_HEAD)]
    yield from (*ends[:2], *betweens[:1], *ends[2:3], *nodes[:1], *middles[:1], *ends[3:5], *betweens[1:2])
    yield from (*middles[1:2], *nodes[1:2], *leader, *ends[5:], *betweens[2:], *middles[2:], *nodes[2:])
    while able:
        site = rng.choice(able)
        moments: list[Moment] = ["ran", "during", "replied"]
        if machines and rng.random() < 0.3:
            yield aim(site, rng.choice(moments), Kind.KILL_NODE, 0, 1)
        else:
            yield aim(site, rng.choice(moments if site.callee.actor else moments[:2]), None, 0, 1)


def required(sites: Sequence[Site], resumable: bool) -> list[Aim]:
    """Returns the faults that a ranked plan has however short it is: restarts of the driver, and causes of a replay."""
    found = []
    if resumable and sites:
        # In the middle, some work is left to resume. At the end, all that can be skipped or repeated has been done.
        busiest = max(sites, key=lambda site: site.calls)
        found = [_restart(busiest, busiest.calls // 2 + 1), _restart(sites[-1], sites[-1].calls)]
    # Only committed calls are replayed, and an actor's last call has the most before it.
    last_sites = {site.callee: site for site in sites if site.callee.replays}
    found += [Aim(Kind.KILL_ACTOR, site.name, site.calls) for site in last_sites.values()][:REPLAYING_ACTORS_MAX]
    return list(dict.fromkeys(found))


def _restart(site: Site, call: int, number: int = 0) -> Aim:
    return Aim(Kind.KILL_DRIVER, site.name, call, delay_ms=COMMITTED_MS, number=number)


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
    """Says what the injected faults of a ranked plan have left out, in phrases that follow "not checked:"."""
    found = []
    if spared := sorted({site.name for site in sites if site.spared}):
        found.append(
            f"the death of {listed(spared, NAMES_MAX)}, which has no retries left (max_retries), and of nodes and "
            "heads: such a death fails the call"
        )
    hit = {aim.victim for aim in injected if aim.interrupts and aim.kind != Kind.KILL_HEAD}
    if missed := sorted({site.name for site in sites if not site.spared} - hit):
        found.append(f"a death during {listed(missed, NAMES_MAX)}, which no fault struck: raise --duration")
    return found


# --- the plans of seeds -----------------------------------------------------------------------------------------------


def kinds_of(names: str | Iterable[str] | None) -> tuple[Kind, ...]:
    """Returns the kinds of faults that `--faults` or `faults=` selects. Raises ValueError or TypeError."""
    if names is None:
        return DEFAULT_KINDS
    if not isinstance(names, Iterable):
        raise TypeError(f"faults must be names, such as 'kill_worker,kill_node', 'all' or 'none', not {names!r}")
    chosen: set[str] = set()
    for given in names.split(",") if isinstance(names, str) else names:
        name = "_".join(str(given).lower().replace("-", " ").split())
        if name not in GROUPS and name not in KINDS:
            raise ValueError(f"there is no kind of fault {given!r}{suggest_names(name, (*KINDS, *GROUPS))}")
        chosen.update(GROUPS.get(name, (name,)))
    return tuple(kind for kind in KINDS if kind in chosen)


def drawn(
    seed: int,
    stream: Callable[[str], Random],
    sites: Mapping[str, Site],
    kinds: Sequence[Kind],
    resumable: bool = False,
) -> tuple[Aim, ...]:
    """Draws the faults of a seed. `stream` gives that seed's generator of a name. `sites` are in the order of their
    first calls. Only a resumable program loses its driver."""
    faults = _draw_in_cluster(stream("faults"), sites, [kind for kind in kinds if kind != Kind.KILL_DRIVER])
    if resumable and sites and Kind.KILL_DRIVER in kinds and (seed % RESTART_EVERY == 0 or not faults):
        return (*faults, _draw_restart(seed, stream("restart"), list(sites.values()), len(faults) + 1))
    return faults


def _draw_restart(seed: int, rng: Random, sites: Sequence[Site], number: int) -> Aim:
    """Some restarts come at the program's end, when all that can be skipped or repeated has been done."""
    if seed % (4 * RESTART_EVERY) == 0:
        return _restart(sites[-1], sites[-1].calls, number)
    site = rng.choice(sites)
    moment, step, delay_ms = _draw_moment(rng, site)
    return Aim(Kind.KILL_DRIVER, site.name, rng.randint(1, site.calls), moment, step, delay_ms, number=number)


def _draw_in_cluster(rng: Random, sites: Mapping[str, Site], kinds: Sequence[Kind]) -> tuple[Aim, ...]:
    faults: list[Aim] = []
    names = sorted(sites)
    for number in range(1, rng.choice(FAULT_COUNTS) + 1) if names and kinds else ():
        (kind,) = rng.choices(kinds, [WEIGHTS[each] for each in kinds])
        (name,) = rng.choices(names, [1 + 2 * bool(sites[each].writes) + sites[each].callee.actor for each in names])
        call = rng.choice((1, sites[name].calls)) if rng.random() < 0.25 else rng.randint(1, sites[name].calls)
        again = bool(faults) and not faults[-1].again and faults[-1].moment != "replied" and rng.random() < AGAIN_SHARE
        if again:
            name = faults[-1].name
            call = faults[-1].call
        faults.append(Aim(kind, name, call, *_draw_moment(rng, sites[name]), _draw_duration(rng, kind), again, number))
    return tuple(faults)


def _draw_moment(rng: Random, site: Site) -> tuple[Moment, int, float]:
    weights: dict[Moment, float] = {
        "start": 0.5,
        "ran": 4.0,
        "replied": 1.5,
        "write": min(2.0 * site.writes, 8.0),
        "yield": 4.0 * bool(site.yields),
        "during": 3.0 * (site.duration_ms > 5.0),
    }
    (moment,) = rng.choices(list(weights), list(weights.values()))
    if moment in ("write", "yield"):
        count = site.writes if moment == "write" else site.yields
        # The first and the last changes differ from each other, whereas those in between usually repeat.
        ends = [*range(1, min(count, 3) + 1), *range(max(count - 2, 1), count + 1)]
        return moment, rng.choice(ends) if rng.random() < 0.5 else rng.randint(1, count), SENT_MS * (moment == "yield")
    if moment == "during":
        return moment, 0, round(rng.uniform(0.0, site.duration_ms), 3)
    return moment, 0, log_uniform(rng, 0.3, 30.0) if moment == "replied" else 0.0


def _draw_duration(rng: Random, kind: Kind) -> float:
    if kind == Kind.KILL_WORKER:
        return 0.0
    if kind in (Kind.KILL_NODE, Kind.POWER_LOSS, Kind.DRAIN) or kind.takes_group:
        return log_uniform(rng, 1.0, 200.0)
    if kind != Kind.FREEZE_WORKER and rng.random() < 0.5:
        return log_uniform(rng, *DECLARED_DEAD_MS)
    return log_uniform(rng, 100.0, 6_000.0)


def log_uniform(rng: Random, low: float, high: float) -> float:
    """Draws a number whose logarithm is uniform between those of the bounds."""
    return round(math.exp(rng.uniform(math.log(low), math.log(high))), 2)
