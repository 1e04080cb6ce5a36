"""Decides whether the footprints of stored results still hold.

Role: shell, in the owner. If the owner sees the very files that were recorded, or runs on a node that could run the
task, it compares them itself. Other footprints, and those that seem to differ, are checked in batches, by a thread that
asks the GCS and the nodes.

A verdict about a file is never kept, since a task of this job may write the file before the next call is looked up.
The files that calls update in place are also compared before the first of these calls (`aftermath.py`). Whatever goes
wrong with a check, the calls run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cache, cached_property, partial
from typing import Protocol

import msgspec

from ftray.base.wire.threads import NoThreadError, start_thread
from ftray.features.checkpoints.footprints.aftermath import Held, Terms
from ftray.features.checkpoints.footprints.contents import ANY_CONTENT, is_untouched, status_of
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import INPUTS, Actor, File, Footprint, Kind, Status, why_stale
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.ledger import Site
from ftray.features.checkpoints.verdicts import not_checked
from ftray.runtime_env import PROJECT_VARIABLE

_APPENDED = Kind.APPENDED
_Waiting = list[tuple[bytes, Footprint, Callable[[str], None]]]


class Cluster(Protocol):
    """The questions that a check asks. The methods block."""

    def why_lost(self, actor: Actor) -> str: ...
    def runs_tasks_here(self) -> bool: ...
    def compare_shared(self, names: list[bytes]) -> Held: ...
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
        terms: Terms,
        unwatched: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._unwatched = unwatched
        self.terms = terms
        self.is_ready = not terms.aftermath.shared
        """Until then, no call of the function may run. Any check makes it ready."""
        self._cluster = cluster
        self._handoff = handoff
        self.site = site
        self._roots = roots
        self._is_uploaded = is_uploaded
        self._lost_outputs = lost_outputs
        self._of_actors: dict[Actor, str] = {}
        self._waiting: _Waiting = []
        self._is_checking = False
        self._missing = ""

    def obviously_holds(self, footprint: Footprint) -> bool:
        """Whether the footprint holds without a question to another process. Call it without the lock."""
        for actor in footprint.actors:
            if actor.durable and self._of_actors.get(actor) != "":
                return False
        for file in footprint.files:
            if not self._is_same_here(file):
                return False
        return not footprint.doubt and not (footprint.unchecked and self.terms.why_untrusted(footprint))

    @cached_property
    def _runs_tasks_here(self) -> bool:
        return self._cluster.runs_tasks_here()

    def _is_same_here(self, file: File) -> bool:
        roots = self._roots
        if roots is None or file.kind is _APPENDED:
            return True
        runs_anywhere, has_own_folders = _traits(file.site or self.site)
        if not runs_anywhere:  # Machines from one image have files with equal stamps.
            return False
        path = file.name
        if not path.startswith(b"/"):
            path = roots.path_of(path, file.root)
            if self._is_uploaded or has_own_folders or (file.root and file.root not in roots.folders):
                return False
        if is_untouched(file, path):
            return True
        return self._runs_tasks_here and status_of(file, roots, is_quick=True) is Status.SAME

    def request(self, key: bytes, footprint: Footprint, done: Callable[[str], None]) -> None:
        """Calls `done` later, with why the footprint of the call with this key does not hold; empty if it does. Call it
        under the lock."""
        self._waiting.append((key, footprint, done))
        if not self._is_checking:
            self._start()

    def _start(self) -> None:
        batch, self._waiting = self._waiting, []
        self._is_checking = True

        def check() -> None:
            self._handoff.post(partial(self._finish, batch, self.check([each[:2] for each in batch])))

        try:
            start_thread("ftray-footprints", check)
        except NoThreadError as error:
            self._handoff.post_locked(partial(self._finish, batch, [not_checked(error)] * len(batch)))

    def _finish(self, batch: _Waiting, verdicts: list[str]) -> None:
        self.is_ready = True
        for (_, _, done), why in zip(batch, verdicts, strict=True):
            done(why)
        self._is_checking = False
        if self._waiting:
            self._start()

    def check(self, calls: Sequence[tuple[bytes, Footprint]]) -> list[str]:
        """For each key and footprint, why it does not hold. Blocks. Call it without the lock."""
        terms = self.terms
        try:
            shared = list({file.name for _, x in calls for file in x.files if file.name in terms.aftermath.shared})
            held = self._cluster.compare_shared(shared) if shared or not self.is_ready else {}
            verdicts = [x.doubt or terms.why_untrusted(x) or self._why_lost(x.actors) for _, x in calls]
            with self._unwatched():
                statuses = self._statuses([file for (_, x), why in zip(calls, verdicts) if not why for file in x.files])
            for _, footprint in calls if terms.aftermath.is_interrupted else ():
                self._note_missing_input(footprint, statuses)
            return [
                why or why_stale(footprint.files, statuses, partial(terms.excuses, held, key, footprint))
                for (key, footprint), why in zip(calls, verdicts)
            ]
        except Exception as error:
            return [not_checked(error)] * len(calls)

    def _note_missing_input(self, footprint: Footprint, statuses: dict[File, Status]) -> None:
        """Nothing tells whether a killed job has removed a file, or somebody else has."""
        for file in footprint.files:
            if file.kind in INPUTS and statuses.get(file) is Status.MISSING:
                self._missing = self._missing or file.shown()
                footprint.caveats += (f"an input that is gone since their job was killed, such as {self._missing}",)
                return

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
            if not self._is_same_here(file):
                by_site[file.site or self.site].append(file)
        for site, unknown in by_site.items():
            statuses |= self._cluster.statuses(msgspec.msgpack.decode(site, type=Site), unknown)
        for file, status in statuses.items():
            if file.digest == ANY_CONTENT and status is Status.MISSING:  # The first rerun creates it again.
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
