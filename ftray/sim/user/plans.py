"""Draws the faults of a seed, and aims them at the calls that an undisturbed run has made.

Role: decides, without I/O. User code takes next to no virtual time, so a fault at a random time would miss it. Each
fault names a call and a moment in it instead. A function is chosen first and then one of its calls, so that the one
call that publishes a result is hit as often as the thousand that compute it.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ftray.base.user_input.files import suggest_names
from ftray.chaos.faults import FaultKind as Kind
from ftray.sim.user.records import Moment, Trigger, Usage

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
"""The others take seconds, which a correct program's own timeouts may not allow."""
FAULT_COUNTS = (1, 1, 2, 2, 3)
AGAIN_SHARE = 0.25
"""The share of later faults that hit the retry that the previous one has caused."""
SENT_MS = 10.0
"""The time after which the items of a generator have reached their reader."""
DECLARED_DEAD_MS = (11_000.0, 15_000.0)
RESTART_EVERY = 2
"""One of this many seeds restarts the driver of a resumable program."""
COMMITTED_MS = 50.0
"""The time after which the driver has stored the results of the calls that have ended."""


def kinds_of(names: str | Iterable[str] | None) -> tuple[Kind, ...]:
    """The kinds that `--faults` or `faults=` selects. Raises ValueError or TypeError."""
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


def draw(seed: int, usage: Mapping[str, Usage], kinds: Sequence[Kind], resumable: bool = False) -> tuple[Trigger, ...]:
    """The faults of a seed. `usage` is in the order of the first calls. Only a resumable program loses its driver."""
    faults = _draw_in_cluster(seed, usage, [kind for kind in kinds if kind != Kind.KILL_DRIVER])
    if resumable and usage and Kind.KILL_DRIVER in kinds and (seed % RESTART_EVERY == 0 or not faults):
        return (*faults, _draw_restart(seed, usage, len(faults) + 1))
    return faults


def _draw_restart(seed: int, usage: Mapping[str, Usage], number: int) -> Trigger:
    """Some restarts come at the program's end, when all that can be skipped or repeated has been done."""
    rng = random.Random(f"{seed}/restart")
    names = list(usage)
    if seed % (4 * RESTART_EVERY) == 0:
        name = names[-1]
        return Trigger(Kind.KILL_DRIVER, name, usage[name].calls - 1, "ran", delay_ms=COMMITTED_MS, number=number)
    name = rng.choice(names)
    moment, step, delay_ms = _draw_moment(rng, usage[name])
    return Trigger(Kind.KILL_DRIVER, name, rng.randrange(usage[name].calls), moment, step, delay_ms, number=number)


def _draw_in_cluster(seed: int, usage: Mapping[str, Usage], kinds: Sequence[Kind]) -> tuple[Trigger, ...]:
    rng = random.Random(f"{seed}/faults")
    faults: list[Trigger] = []
    names = sorted(usage)
    for number in range(1, rng.choice(FAULT_COUNTS) + 1) if names and kinds else ():
        (kind,) = rng.choices(kinds, [WEIGHTS[each] for each in kinds])
        (name,) = rng.choices(names, [1 + 2 * bool(usage[each].writes) + usage[each].actor for each in names])
        count = usage[name].calls
        call = rng.choice((0, count - 1)) if rng.random() < 0.25 else rng.randrange(count)
        again = bool(faults) and not faults[-1].again and faults[-1].moment != "replied" and rng.random() < AGAIN_SHARE
        if again:
            name = faults[-1].name
            call = faults[-1].call
        moment, step, delay_ms = _draw_moment(rng, usage[name])
        faults.append(Trigger(kind, name, call, moment, step, delay_ms, _draw_duration(rng, kind), again, number))
    return tuple(faults)


def _draw_moment(rng: random.Random, usage: Usage) -> tuple[Moment, int, float]:
    weights: dict[Moment, float] = {
        "start": 0.5,
        "ran": 4.0,
        "replied": 1.5,
        "write": min(2.0 * usage.writes, 8.0),
        "yield": 4.0 * bool(usage.yields),
        "during": 3.0 * (usage.duration_ms > 5.0),
    }
    (moment,) = rng.choices(list(weights), list(weights.values()))
    if moment in ("write", "yield"):
        count = usage.writes if moment == "write" else usage.yields
        # The first and the last changes differ from each other, whereas those in between usually repeat.
        ends = [*range(1, min(count, 3) + 1), *range(max(count - 2, 1), count + 1)]
        return moment, rng.choice(ends) if rng.random() < 0.5 else rng.randint(1, count), SENT_MS * (moment == "yield")
    if moment == "during":
        return moment, 0, round(rng.uniform(0.0, usage.duration_ms), 3)
    return moment, 0, log_uniform(rng, 0.3, 30.0) if moment == "replied" else 0.0


def _draw_duration(rng: random.Random, kind: Kind) -> float:
    if kind == Kind.KILL_WORKER:
        return 0.0
    if kind in (Kind.KILL_NODE, Kind.POWER_LOSS, Kind.DRAIN) or kind.takes_group:
        return log_uniform(rng, 1.0, 200.0)
    if kind != Kind.FREEZE_WORKER and rng.random() < 0.5:
        return log_uniform(rng, *DECLARED_DEAD_MS)
    return log_uniform(rng, 100.0, 6_000.0)


def as_delays(faults: Iterable[Trigger], duration_ms: float) -> tuple[Trigger, ...]:
    """Pauses at the same moments. They change timings and the order of results as the faults do, and lose nothing."""
    return tuple(replace(each, kind=Kind.FREEZE_WORKER, duration_ms=duration_ms) for each in faults if not each.again)


def log_uniform(rng: random.Random, low: float, high: float) -> float:
    return round(math.exp(rng.uniform(math.log(low), math.log(high))), 2)
