"""Answers the raylet's queries that lead to a warning: it has spilled objects, or it has a notice for the driver.

Role: shell, under the runtime's lock.
"""

from __future__ import annotations

import logging

from ftray.base import system
from ftray.base.wire.text import visible
from ftray.base.wire.wait_queries import Notice, Spilled
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.waiting import GetWaiter

log = logging.getLogger("ftray.worker")


def on_notice(objects: ObjectAccess, notice: Notice) -> dict[str, str]:
    if objects.watch.notices.is_new(notice, system.monotonic()):
        log.warning("%s", notice.text)
    return {}


def on_spilled(objects: ObjectAccess, spilled: Spilled) -> dict[str, str]:
    objects.runtime.process_releases()
    # The generator is consumed only if a hint is due, since a `get` may wait for very many objects.
    awaited = (ref.binary() for each in list(objects.waits) if isinstance(each, GetWaiter) for ref in each.refs)
    sites = objects.sites or {}
    hint = objects.kept.on_spilled(spilled.object_ids, spilled.node_id, spilled.capacity_bytes, awaited, sites)
    return {"hint": visible(hint)}
