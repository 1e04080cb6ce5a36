"""Runs one seed of the simulator, and gives its verdict and replay command.

Role: shell around `World`.

Kinds of failure
- *safety*: an invariant was violated;
- *liveness*: the cluster did not recover after the faults, or slowness alone stalled a write;
- *crash*: an unexpected exception;
- *nondeterminism*: the same seed and options gave another trace.
"""

from __future__ import annotations

import shlex
import time
from dataclasses import dataclass
from typing import Any

import msgspec

from property_tests.searches.heads.faults import LAGS, Fault
from property_tests.searches.heads.head import Hooks
from property_tests.searches.heads.world import Options, World
from property_tests.searches.search import CRASH, LIVENESS, SAFETY, Result

LAGGED_WRITE_MS = 15_000.0


@dataclass
class Outcome(Result):
    """The result of one run of heads and clients."""

    options: Options
    faults: list[Fault]
    """The faults selected for the run."""
    schedule_file: str = ""
    """Where the schedule is stored, if it is not the seed's."""

    @property
    def replay(self) -> str:
        return replay(self.seed, self.options, self.schedule_file)

    def inputs(self) -> str:
        faults = "\n".join(f"    {each}" for each in self.faults) or "    none"
        return f"Faults{f' ({self.shrunk})' if self.shrunk else ''}:\n{faults}"

    def as_json(self) -> dict[str, Any]:
        answer = {**super().as_json(), "faults": [str(fault) for fault in self.faults]}
        if self.options.schedule is not None:
            answer["schedule_file"] = self.schedule_file
            answer["schedule"] = msgspec.to_builtins(self.options.schedule)
        return answer


def replay(seed: int, options: Options, schedule_file: str = "") -> str:
    """The command that runs a seed with these options."""
    usual = Options()
    words = ["python -m property_tests.searches heads", f"--seed {seed}"]
    for name in ("heads", "clients", "nodes", "seconds", "pause_ms"):
        value = getattr(options, name)
        if value != getattr(usual, name):
            words.append(f"--{name.replace('_', '-')} {value!r}")
    if options.small:
        words.append("--small")
    if options.schedule is not None:
        words.append(f"--schedule {shlex.quote(schedule_file or 'SCHEDULE.json')}")
    elif options.faults != usual.faults:
        words.append(f"--faults {','.join(options.faults) or 'none'}")
    if options.only is not None:
        words.append(f"--only {','.join(map(str, options.only)) or 'none'}")
    return " ".join(words)


def run_seed(seed: int, options: Options, hooks_kind: type[Hooks] = Hooks) -> Outcome:
    began_s = time.process_time()
    world = World(seed, options, hooks_kind)
    kind = message = ""
    try:
        stuck = world.run() or _stalled_write(world)
    except Exception as error:
        stuck = ""
        kind = CRASH
        message = f"{type(error).__name__}: {error}"
    if world.problems:
        kind = SAFETY
        message = "\n".join(world.problems[:5])
    elif world.errors:
        kind = CRASH
        message = "\n".join(world.errors[:5])
    elif stuck:
        kind = LIVENESS
        message = stuck
    return Outcome(
        options,
        world.wanted,
        seed=seed,
        kind=kind,
        message=message,
        trace=world.sim.trace,
        virtual_ms=world.sim.now_ms,
        cpu_s=time.process_time() - began_s,
        operations=world.histories.operations,
        undecided=world.checks.undecided,
        log=list(world.sim.log),
    )


def _stalled_write(world: World) -> str:
    """Latency, loss and slow disks alone must not stop the cluster, however long they last."""
    if all(fault.kind in LAGS for fault in world.wanted):
        for invoked_ms, acknowledged_ms in world.histories.increments:
            if acknowledged_ms - invoked_ms > LAGGED_WRITE_MS:
                return f"a write at {invoked_ms:.0f} ms took {acknowledged_ms - invoked_ms:.0f} ms with all heads up"
    return ""


def faults_of(seed: int, options: Options) -> list[Fault]:
    """The run's whole schedule, ignoring `only`."""
    return World(seed, options).schedule
