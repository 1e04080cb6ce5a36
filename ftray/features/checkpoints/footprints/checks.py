"""Decides whether the footprints of stored results still hold.

Role: shell, in the owner. If the owner sees the very files that were recorded, and they are untouched, one `stat` for
each decides. Other footprints are checked in batches, by a thread that asks the GCS and the nodes.

A verdict about a file is never kept, since a task of this job may write the file before the next call is looked up.
Only a database whose content is not checked stays lost: the first rerun creates it without the other calls' rows.
Whatever goes wrong with a check, the calls run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Protocol

import msgspec

from ftray.base.wire.threads import NoThreadError, start_thread
from ftray.features.checkpoints.footprints.contents import ANY_CONTENT, is_untouched
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import Actor, File, Footprint, Kind, Status, why_stale
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.ledger import Site
from ftray.features.checkpoints.verdicts import not_checked
from ftray.runtime_env import PROJECT_VARIABLE

_Waiting = list[tuple[Footprint, Callable[[str], None]]]


class Cluster(Protocol):
    """The questions that a check asks. The methods block."""

    def why_lost(self, actor: Actor) -> str: ...
    def statuses(self, site: Site, files: list[File]) -> dict[File, Status]: ...


class FootprintChecks:
    """The checks for one function, which has `site`. `roots` is None if files do not count. `is_uploaded`: the
    function's workers have their own copy of the job's folders. All functions share `lost_outputs`."""

    def __init__(
        self,
        cluster: Cluster,
        handoff: Handoff,
        site: bytes,
        roots: Roots | None,
        is_uploaded: bool,
        lost_outputs: set[bytes],
    ) -> None:
        self._cluster = cluster
        self._handoff = handoff
        self.site = site
        self._roots = roots
        self._is_uploaded = is_uploaded
        self._lost_outputs = lost_outputs
        self._of_actors: dict[Actor, str] = {}
        self._waiting: _Waiting = []
        self._is_checking = False

    def obviously_holds(self, footprint: Footprint) -> bool:
        """Whether the footprint holds without a question to another process. Call it without the lock."""
        for actor in footprint.actors:
            if actor.durable and self._of_actors.get(actor) != "":
                return False
        for file in footprint.files:
            if not self._is_untouched(file):
                return False
        return not footprint.doubt

    def _is_untouched(self, file: File) -> bool:
        roots = self._roots
        if roots is None:
            return True
        runs_anywhere, has_own_folders = _traits(file.site or self.site)
        if not runs_anywhere:  # Machines from one image have files with equal stamps.
            return False
        if file.name.startswith(b"/"):
            return is_untouched(file, file.name)
        if self._is_uploaded or has_own_folders or (file.root and file.root not in roots.folders):
            return False
        return is_untouched(file, roots.path_of(file.name, file.root))

    def request(self, footprint: Footprint, done: Callable[[str], None]) -> None:
        """Calls `done` later, with why the footprint does not hold; empty if it does. Call it under the lock."""
        self._waiting.append((footprint, done))
        if not self._is_checking:
            self._start()

    def _start(self) -> None:
        batch, self._waiting = self._waiting, []
        self._is_checking = True

        def check() -> None:
            self._handoff.post(partial(self._finish, batch, self.check([footprint for footprint, _ in batch])))

        try:
            start_thread("ftray-footprints", check)
        except NoThreadError as error:
            self._handoff.post_locked(partial(self._finish, batch, [not_checked(error)] * len(batch)))

    def _finish(self, batch: _Waiting, verdicts: list[str]) -> None:
        for (_, done), why in zip(batch, verdicts, strict=True):
            done(why)
        self._is_checking = False
        if self._waiting:
            self._start()

    def check(self, footprints: Sequence[Footprint]) -> list[str]:
        """For each footprint, why it does not hold. Blocks. Call it without the lock."""
        try:
            verdicts = [each.doubt or self._why_lost(each.actors) for each in footprints]
            files = [file for each, why in zip(footprints, verdicts) if not why for file in each.files]
            statuses = self._statuses(files)
            return [why or why_stale(each.files, statuses) for each, why in zip(footprints, verdicts)]
        except Exception as error:
            return [not_checked(error)] * len(footprints)

    def _why_lost(self, actors: Sequence[Actor]) -> str:
        for actor in actors:
            if actor.durable and actor not in self._of_actors:
                self._of_actors[actor] = self._cluster.why_lost(actor)
            if why := self._of_actors.get(actor):
                return why
        return ""

    def _statuses(self, files: list[File]) -> dict[File, Status]:
        statuses = dict.fromkeys(files, Status.SAME)
        by_site = defaultdict(list)
        for file in statuses:
            if not self._is_untouched(file):
                by_site[file.site or self.site].append(file)
        for site, unknown in by_site.items():
            statuses |= self._cluster.statuses(msgspec.msgpack.decode(site, type=Site), unknown)
        for file, status in statuses.items():
            if file.kind is Kind.OUTPUT and status is Status.MISSING:
                self._lost_outputs.add(file.name)
            elif file.digest == ANY_CONTENT and file.name in self._lost_outputs:
                statuses[file] = Status.MISSING
        return statuses


@cache
def _traits(encoded_site: bytes) -> tuple[bool, bool]:
    """Whether a site's tasks may run on any node, and whether they have uploaded folders of their own."""
    site = msgspec.msgpack.decode(encoded_site, type=Site)
    return site.where is None and set(site.resources) <= {"CPU"}, has_uploads(site.environment)


def has_uploads(environment: str) -> bool:
    """Whether a runtime environment, in JSON, gives workers other folders than the driver's."""
    return any(f'"{name}"' in environment for name in ("working_dir", "py_modules", PROJECT_VARIABLE))
