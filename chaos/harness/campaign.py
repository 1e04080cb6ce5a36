"""What the shipped workloads add to a campaign: a log of its faults, and the death of an owner.

Role: shell. It completes `ftray.chaos.campaign`.
"""

from __future__ import annotations

from typing import Any

from chaos.workloads.base import OWNER
from chaos.workloads.fault_log import FaultLog, LoggedFault
from ftray.chaos import injector
from ftray.chaos.campaign import Campaign
from ftray.chaos.faults import FaultKind
from ftray.chaos.injector import Injection, Nemesis, NoVictimError
from ftray.chaos.target import FaultContext, name_of
from ftray.chaos.trace import CONSTRUCTOR


class WorkloadCampaign(Campaign):
    """`submits`: the workload submits jobs. Faults then wait for a running task, since a job takes long to start."""

    def __init__(self, *arguments: Any, submits: bool) -> None:
        super().__init__(*arguments)
        self._submits = submits
        self._log = FaultLog(self._context.folder)

    def _make(self, number: int, nemesis: Nemesis) -> Injection:
        context = self._context
        kind = self._kinds[number]
        with self._log.locked():
            if self._submits and not context.tasks_of(x["pid"] for _, x in context.workers() if not x["actor_id"]):
                raise NoVictimError("no worker was running a task")
            made = _kill_owner(context) if kind == FaultKind.KILL_OWNER else nemesis(context, kind)
            self._log.append(LoggedFault(number, kind, len(made.pids), made.at_ms))
        return made

    def _on_ended(self, number: int, made: Injection, now_ms: float) -> None:
        self._log.append(LoggedFault(number, self._kinds[number], len(made.pids), made.at_ms, now_ms))


def _kill_owner(context: FaultContext) -> Injection:
    history = context.history
    rows = context.workers()
    read = {f"{task.rpartition('/')[0]}/{OWNER}/{CONSTRUCTOR}" for task in context.running().values()}
    owners = [(node, row) for node, row in rows if history.constructor_in(row["pid"]) in read]
    if not owners:
        raise NoVictimError("no task of the workload 'owners' was reading")
    node, row = context.rng.choice(owners)
    pid = row["pid"]
    rounds = [(driver, driver.rounds) for driver in context.drivers]
    at_ms = injector.send(context.kill, pid)

    def look() -> tuple[float, str] | None:
        told_ms = history.retried_at(f"{OWNER}/{pid}", at_ms, pid)
        return None if told_ms is None else (told_ms, "its objects were read")

    made = Injection(name_of(pid, row, node), [pid], at_ms, recovered=look)
    made.is_moot = lambda: all(driver.rounds > before + 1 for driver, before in rounds)  # no task was reading
    return made
