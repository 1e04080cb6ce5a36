"""Reports that a durable actor could not start, so that a saved state is never given up for that.

Role: shell, under the reactor's lock. The record of its replicas tells a failed load from a failed constructor, since a
worker that has crashed, or never got its environment, cannot.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from ftray.features.durable.replication.directory import Directory
from ftray.gcs.client import GcsClient
from ftray.gcs.history.events import clip
from ftray.gcs.state.commands import ActorDied, ActorLoadFailed
from ftray.gcs.state.failures import CAUSE_CHARS_MAX


class StartFailures:
    """Reports failed starts to the GCS. `done()` is called when the GCS has answered the report."""

    def __init__(self, gcs: GcsClient) -> None:
        self._gcs = gcs

    def report(self, death: ActorDied, done: Callable[[], None]) -> None:
        """Reports a failed start, as a failed load if a saved state may exist. `death` is the report for an actor that
        has no saved state."""

        def on_known(has_state: bool) -> None:
            if has_state:
                self.report_failed_load(death, done)
            else:
                self._gcs.command(death, lambda result: done())

        Directory(self._gcs, death.actor_id, "").read_has_state(on_known)

    def report_failed_load(self, death: ActorDied, done: Callable[[], None]) -> None:
        cause = replace(death.cause, reason=clip(death.cause.reason, CAUSE_CHARS_MAX))  # with a traceback's end
        self._gcs.command(ActorLoadFailed(death.actor_id, death.incarnation, cause), lambda result: done())
