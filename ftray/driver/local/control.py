"""The GCS tables in this process: the same state machine, called directly.

Role: shell. It replaces `GcsAccess` and, like the GCS, notifies actor watchers before it replies. All methods run under
the runtime's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from ftray.gcs.state.commands import AnyCommand, BundlesCommitted, BundlesPrepared, CreateGroup, GroupPlacing
from ftray.gcs.state.state import GcsState, admit_to
from ftray.gcs.state.tables import ActorRecord, ActorState, Code, GroupRecord, Result, Table
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime

if TYPE_CHECKING:
    from ftray.driver.local.core import LocalCore


class _Client:
    """Stands in for the connection to the heads, which local mode lacks. It answers reads at once."""

    endpoints: Sequence[str] = ()

    def __init__(self, state: GcsState) -> None:
        self._state = state

    def waits(self) -> bool:
        return False

    def read(
        self, table: Table, key: bytes, callback: Callable[[Any], None], wait: bool = False, immutable: bool = False
    ) -> None:
        callback(getattr(self._state.store, table.value).get(key))

    def read_all(self, table: Table, callback: Callable[[Any], None], prefix: bytes = b"") -> None:
        records = getattr(self._state.store, table.value)
        callback({key: record for key, record in records.items() if key.startswith(prefix)})

    def read_named(
        self, namespace: str, name: str, callback: Callable[[Any], None], table: Table = Table.ACTORS
    ) -> None:
        store = self._state.store
        callback(store.named_actor(namespace, name) if table is Table.ACTORS else store.named_group(namespace, name))


class LocalControl(GcsAccess):
    """Applies GCS commands and answers queries from an in-process `GcsState`."""

    def __init__(self, core: LocalCore, runtime: Runtime) -> None:
        self.state = GcsState(runtime.cluster_id)
        client: Any = _Client(self.state)
        super().__init__(runtime.reactor, client)
        self.core = core
        self._followed: dict[bytes, Callable[[GroupRecord | None, bytes], None]] = {}

    def command(self, command: AnyCommand, callback: Callable[[Any], None]) -> None:
        if refusal := admit_to(self.state.store, command):
            callback(Result(Code.TOO_LARGE, refusal, self.state.revision))
            return
        result = self.state.apply(b"", 0, command)
        for change in self.state.take_changes():
            if change.table is Table.PLACEMENT_GROUPS and change.key in self._followed:
                self._followed[change.key](change.record, change.key)  # type: ignore[arg-type]
            if change.table is not Table.ACTORS:
                continue
            self._on_actor_record(change)
            if isinstance(change.record, ActorRecord) and change.record.state is ActorState.DEAD:
                self.core.actors.ended(change.key)
        callback(result)
        if isinstance(command, CreateGroup) and result.ok:
            self._place(command)

    def _place(self, command: CreateGroup) -> None:
        """Places the group immediately: there is one node, and no other user of its resources."""
        group_id = command.group_id
        node_id = self.core.runtime.node_id
        if not self.state.store.placement_groups[group_id].attempt:
            for step in (
                GroupPlacing(group_id, 0, dict.fromkeys(range(len(command.bundles)), node_id)),
                BundlesPrepared(group_id, 0, node_id),
                BundlesCommitted(group_id, 0, node_id),
            ):
                self.command(step, lambda result: None)

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Does nothing: there are no endpoints."""

    def watch_group(self, group_id: bytes, changed: Callable[[GroupRecord | None, bytes], None]) -> None:
        self._followed[group_id] = changed
        changed(self.state.group(group_id), group_id)

    def watch_actor(self, actor_id: bytes, changed: Callable[[ActorRecord | None, bytes], None]) -> None:
        self._watchers[actor_id] = changed
        changed(self.state.actor(actor_id), actor_id)

    def unwatch_actor(self, actor_id: bytes) -> None:
        self._watchers.pop(actor_id, None)

    def close(self) -> None:
        self.core.actors.end_all()
