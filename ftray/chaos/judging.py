"""The checks that need only the record of a run.

Role: pure.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ftray.base.config import config_from
from ftray.chaos.record import OVER, Check, Diagnosis, Fault, Run
from ftray.chaos.suite import Suite

SHOWN_MAX = 10
WHAT_CHARS_MAX = 300
BEGUN_MS = 1_000.0
"""A round that starts this shortly before the faults counts as under faults. It starts when the previous round ends,
but the fault phase starts only when the harness is notified of that."""
CHANCE = 0.001
"""How often a kind of fault whose median just meets its budget may fail. It takes ten recoveries to fail."""
OVERRUN_S_MAX = 1.0
"""How much longer than planned a fault may last before the report says so."""
DESCRIPTORS_MORE = 50
"""The allowed growth in open files. Connections to workers come and go."""


class Usage(NamedTuple):
    """One sample of a process's resource usage."""

    memory_bytes: int
    descriptors: int


def hits(suite: Suite, run: Run) -> Check:
    """Fails if planned faults were not injected, unless the workload failed first."""
    missing = []
    for line, spec in enumerate(suite.fault):
        faults = [fault for fault in run.faults if fault.line == line]
        made = sum(fault.at_ms is not None for fault in faults)
        least = suite.must_hit(line, len(faults))
        if made < least:
            why = next((fault.why_not for fault in faults if fault.why_not), "there was no time left")
            missing.append(f"{spec.kind} {spec.target}: {made} of {least}, because {why}")
    made = sum(fault.at_ms is not None for fault in run.faults)
    if missing and any(fault.why_not == OVER for fault in run.faults):
        return Check("faults", "undecided", f"{made} of {len(run.faults)} planned faults were injected: {OVER}")
    if missing:
        return Check("faults", "failed", "faults were not injected", missing)
    if not made:
        return Check("faults", "undecided", "none was injected and the suite requires none, so the run proves nothing")
    return Check("faults", "held", f"{made} of {len(run.faults)} planned faults were injected")


def pace(suite: Suite, rounds_ms: list[tuple[float, float]], begin_ms: float, end_ms: float) -> Check | None:
    """The slowdown of rounds under the faults from `begin_ms` to `end_ms`. `rounds_ms` has each round's start and end.
    The baseline is the faster of the rounds before and after the faults, because a cluster's first round is slow. None
    if no round ran entirely under faults and the suite sets no limit."""
    before = [end - begin for begin, end in rounds_ms if end <= begin_ms]
    after = [end - begin for begin, end in rounds_ms if begin >= end_ms - BEGUN_MS and end > end_ms]
    under = [end - begin for begin, end in rounds_ms if begin >= begin_ms - BEGUN_MS and begin_ms < end <= end_ms]
    limit = suite.checks.slower_max
    if not before or not under:
        text = "no round finished under faults: the workload makes no progress, or needs a longer duration"
        return None if limit is None else Check("pace", "failed", text)
    alone = min(statistics.median(each) for each in (before, after) if each) / 1000
    hit = statistics.median(under) / 1000
    text = f"a round took {hit:.1f} s under faults and {alone:.1f} s without, {hit / alone:.2f} times as long"
    longest = max(under) / 1000
    details = [f"the longest of {len(under):,}: {longest:.1f} s, {longest / alone:.2f} times"] if under[1:] else []
    if limit is not None and hit > alone * limit:
        return Check("pace", "failed", f"{text}: it should be at most {limit:g} times", details)
    return Check("pace", "held", text, details)


def recoveries(suite: Suite, run: Run) -> Check:
    """Compares recovery times with their budgets, each scaled by the machine's load during that recovery."""
    felt: dict[str, list[Fault]] = {}
    for fault in run.faults:
        if fault.recovery_ms is not None:
            felt.setdefault(f"{fault.kind} {fault.target}", []).append(fault)
    if not felt:
        if suite.workload.is_users:
            return Check("recovery", "undecided", "not measured: no interrupted work was seen to resume")
        return Check("recovery", "held", "no fault interrupted any work")
    times = [fault.recovery_ms for fault in run.faults if fault.recovery_ms is not None]
    median = statistics.median(times)
    details = [_describe_recoveries(name, each) for name, each in felt.items()]
    text = f"median {median:.0f} ms, max {max(times):.0f} ms, n={len(times)}"
    limit = suite.checks.recovery_ms
    factor = suite.checks.budget_factor
    if limit is not None and median > limit:
        return Check("recovery", "failed", f"{text}: the median should be at most {limit:g} ms", details)
    return _check_budgets(felt, factor, text, details)


def _check_budgets(felt: Mapping[str, list[Fault]], factor: float | None, text: str, details: list[str]) -> Check:
    """Fails if a kind of fault exceeds its budget: by `factor` in the median, or without one by more than chance."""
    shares = {name: [fault.budget_share for fault in each] for name, each in felt.items()}
    over = [name for name in shares if statistics.median(shares[name]) > (factor or 1)]
    if late := [name for name in over if factor is not None or _is_beyond_chance(shares[name])]:
        how = "over budget" if factor is None else f"over {factor:g} times the budget"
        details.sort(key=lambda line: line.partition(":")[0] not in late)  # The diagnosis quotes the first.
        return Check("recovery", "failed", f"{text}; {how}: {', '.join(late)}", details)
    return Check("recovery", "held", f"{text}; over budget within chance: {', '.join(over)}" if over else text, details)


def _describe_recoveries(name: str, faults: Sequence[Fault]) -> str:
    text = f"{name}: median {statistics.median(fault.recovery_ms or 0.0 for fault in faults):.0f} ms, n={len(faults)}"
    if not faults[0].budget_ms:
        return text
    share = statistics.median(x.budget_share for x in faults)
    load = statistics.median(x.load for x in faults)
    return f"{text}; {share:.0%} of its budget of {faults[0].budget_ms:g} ms at a load of {load:.1f}"


def _is_beyond_chance(shares: Sequence[float]) -> bool:
    """A sign test: whether so many would rarely be over budget if their median were within it."""
    count = len(shares)
    over = sum(share > 1 for share in shares)
    return bool(sum(math.comb(count, more) for more in range(over, count + 1)) / 2**count < CHANCE)


def deaths(suite: Suite, run: Run) -> Check:
    """Checks that only fault victims were declared dead, and as many as the suite expects."""
    least = suite.checks.given_up_min
    most = suite.checks.given_up_max
    count = len(run.deaths)
    lines = [f"{death.what} (process {death.pid}): {death.cause}" for death in run.deaths]
    if count + _survivable_cuts(suite, run) < least:
        return Check("deaths", "failed", f"{count} nodes were declared dead; expected at least {least}")
    if most is not None and count > most:
        text = f"{count} nodes were declared dead; expected at most {most}"
        return checked("deaths", "", text, lines + _overlong_faults(suite, run))
    wrong = [line for death, line in zip(run.deaths, lines, strict=True) if not run.explains(death)]
    if count < least and not wrong:
        text = f"{count} nodes were declared dead, not {least}: the cuts ended within the heartbeat timeout"
        advice = "To see nodes die, raise for_s, or set config = {heartbeat_timeout_ms = 1500} in [cluster]."
        return Check("deaths", "undecided", text, [advice])
    good = f"{count} nodes were declared dead, all hit by faults" if count else "no node was declared dead"
    return checked("deaths", good, "nodes were declared dead that no fault had hit", wrong)


def _overlong_faults(suite: Suite, run: Run) -> list[str]:
    """A line for each fault that has lasted much longer than planned, and may have caused a death only for that."""
    lines = []
    for fault in run.faults:
        spec = suite.fault[fault.line]
        if spec.fault_kind.lasts and fault.at_ms is not None and fault.until_ms is not None:
            if (lasted_s := (fault.until_ms - fault.at_ms) / 1000) > spec.for_s + OVERRUN_S_MAX:
                lines.append(
                    f"{fault.kind} {fault.target} lasted {lasted_s:.1f} s instead of {spec.for_s:g} s, because the "
                    "harness ended it late: repeat the run on a machine with less load"
                )
    return lines


def _survivable_cuts(suite: Suite, run: Run) -> int:
    """How many cuts were long enough to make a node suspect, but too short to have it declared dead."""
    config = config_from({}, suite.cluster.config)
    return sum(
        config.node_late_ms <= suite.fault[fault.line].for_s * 1000 <= config.heartbeat_timeout_ms
        for fault in run.faults
        if fault.kind in ("cut", "mute", "deafen", "part") and fault.at_ms is not None
    )


def memory(suite: Suite, used: Mapping[str, Sequence[Usage]]) -> Check:
    """Checks for memory growth. `used` has each process's samples, starting before the first fault."""
    grown = {name: _growth([each.memory_bytes for each in series]) / (1 << 20) for name, series in used.items()}
    return _check_growth("memory", "MB", grown, suite.checks.memory_growth_mb)


def descriptors(used: Mapping[str, Sequence[Usage]]) -> Check:
    """Checks that no process's number of open files keeps growing."""
    grown = {name: _growth([each.descriptors for each in series]) for name, series in used.items()}
    return _check_growth("descriptors", "open files", grown, DESCRIPTORS_MORE)


def _check_growth(check: str, unit: str, grown: Mapping[str, float], limit: float) -> Check:
    lines = {name: f"{name} grew by {max(0, amount):.0f} {unit}" for name, amount in grown.items()}
    most = f"; the largest growth: {lines[max(grown, key=grown.__getitem__)]}" if grown else ""
    over = [line for name, line in lines.items() if grown[name] > limit]
    return checked(check, f"within the limit{most}", f"a process grew by more than {limit:g} {unit}", over)


def _growth(series: Sequence[int]) -> int:
    """The last quarter's minimum minus the first quarter's maximum, which ignores warm-up and peaks."""
    quarter = max(1, len(series) // 4)
    return min(series[-quarter:]) - max(series[:quarter])


def diagnosis(run: Run) -> Diagnosis | None:
    """The first failed check, and the last fault before it."""
    check = next((check for check in run.checks if check.verdict == "failed"), None)
    if check is None:
        return None
    last = max((each for each in run.faults if each.at_ms is not None), key=lambda each: each.at_ms or 0, default=None)
    fault = "" if last is None else f"the last was {last.kind} {last.target} ({last.victim})"
    return Diagnosis(check.name, ": ".join([check.text, *check.details[:1]])[:WHAT_CHARS_MAX], fault)


def checked(name: str, good: str, bad: str, problems: list[str]) -> Check:
    """A check that fails if there are problems."""
    if not problems:
        return Check(name, "held", good)
    more = [f"and {len(problems) - SHOWN_MAX} more"] if len(problems) > SHOWN_MAX else []
    return Check(name, "failed", bad, [*problems[:SHOWN_MAX], *more])
