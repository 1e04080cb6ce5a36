"""Releases this process's unused leases before available resources are reported.

Role: shell, under the core's lock. Idle leases are kept briefly for the next task, and a demand may outlast failed
tasks. From outside, both look like resources in use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ftray.worker.core import Core


def give_back(core: Core) -> None:
    """Returns idle leases, and lowers the demand to what the tasks need."""
    submitter = core.submitter
    dispatcher = submitter.dispatcher
    dispatcher.reclaim(0)
    for cls in dispatcher.by_id.values():
        need = min(len(cls.leases) + len(cls.queue) - cls.cancelled, cls.want_max)
        if need < cls.want:
            cls.want = need
            dispatcher.demands[cls.class_id] = cls
    submitter.after()
