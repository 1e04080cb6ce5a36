"""Makes a driver that a harness has started again continue its job, as the driver of a restarted submitted job does.

Role: shell, in the new driver. Its sessions get the default namespaces of the killed driver's sessions, in order.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ftray.chaos.verdicts.facts import Fact
from ftray.driver import joining
from ftray.driver.restarts import Restart, record_restart


def continue_job(facts: Iterable[Fact]) -> None:
    """Prepares all later calls of `init`. `facts` are those of the run so far."""
    sessions = [fact.what.split(" ", 1) for fact in facts if fact.kind == "session"]
    earlier_jobs = tuple(bytes.fromhex(job_id) for job_id, _ in sessions)
    namespaces = (namespace for _, namespace in sessions)
    join = joining.join

    def join_again(info: Any, namespace: str, *args: Any, **kwargs: Any) -> Any:
        earlier = next(namespaces, "")
        core, printer = join(info, namespace or earlier, *args, **kwargs)
        record_restart(core, Restart(earlier_jobs, "" if namespace else earlier))
        return core, printer

    vars(joining).update(join=join_again)
