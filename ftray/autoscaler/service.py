"""Runs the autoscaler for one term of this head's leadership.

Role: shell around `autoscaler/scaler.py`, under the reactor's lock. `host.py` imports it only for a cluster that has an
autoscaler.

Rules
- Records are proposed to this head's own replica, never through a client, which would forward them to the next leader.
- It reads the records after its first commit, which follows every proposal of an earlier instance.
- A failed commit has an unknown outcome, so it ends this instance.
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

import msgspec

from ftray.autoscaler import launches as effects
from ftray.autoscaler import records
from ftray.autoscaler.node_links import NodeLinks
from ftray.autoscaler.provider import ClusterAccess, Machine, ProviderError
from ftray.autoscaler.provider_calls import CreateProvider, ProviderCalls
from ftray.autoscaler.providers import create_provider
from ftray.autoscaler.records import LaunchRecord, Origin, ResourceRequest, StoredSpec
from ftray.autoscaler.scaler import Scaler, launch_of, launchable
from ftray.autoscaler.status import Decision
from ftray.autoscaler.survey import survey
from ftray.base import system
from ftray.base.wire.reactor import Alarm, Timer
from ftray.exceptions import FtrayError
from ftray.gcs.history.events import Event, clip
from ftray.gcs.leader import Leader
from ftray.gcs.replica import ReplicaClosedError
from ftray.gcs.server import GcsServer
from ftray.gcs.state.commands import AnyCommand, KvDelete, KvPut, encode_command
from ftray.gcs.state.namespaces import AUTOSCALER
from ftray.gcs.state.requests import Request
from ftray.gcs.state.tables import Change, NodeRecord, Result, Table, kv_key
from ftray.raylet.base.history import HistoryWriter
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services

log = logging.getLogger("ftray.autoscaler")


STEP_MS, STEP_MS_EACH, STEP_MAX_MS = 10.0, 0.1, 300.0
"""The delay of a step, which grows with the records that it reads."""
DECISIONS_MAX = 50
_SPEC = kv_key(AUTOSCALER, records.SPEC_KEY)
_REQUEST = kv_key(AUTOSCALER, records.REQUEST_KEY)
_SURVEYED = (Table.NODES, Table.ACTORS, Table.PLACEMENT_GROUPS)


class AutoscalerService:
    """Calls `on_failed(reason)` when it can't go on; its host then closes it.

    While it is paused, it announces its node types, so that work waits for them, but decides nothing.
    """

    def __init__(
        self,
        server: GcsServer,
        leader: Leader,
        services: Services,
        info: NodeInfo,
        history: HistoryWriter,
        create: CreateProvider | None,
        on_failed: Callable[[str], None],
        is_paused: bool,
    ) -> None:
        self._server = server
        self._leader = leader
        self._services = services
        self._info = info
        self._history = history
        self._create = create or create_provider
        self._on_failed = on_failed
        self._is_paused = is_paused
        self._reactor = server.reactor
        self._replica = server.replica
        self._nodes = NodeLinks(self._reactor, info, self._step_soon)
        self._step_later = Alarm(self._reactor, self._guarded(self._step)).set
        self._timer: Timer | None = None
        self._decisions: deque[Decision] = deque(maxlen=DECISIONS_MAX)
        self._request = ResourceRequest()
        self._scaler: Scaler | None = None
        self._provider: ProviderCalls
        self._token = b""
        """The token that the provider gives to new machines."""
        self._closed = False

    def start(self) -> None:
        self._guarded(self._start)()

    def resume(self) -> None:
        self._is_paused = False
        self._step_soon()

    def close(self) -> None:
        self._closed = True
        self._nodes.close()

    def status(self) -> Any:
        """Plain data. Raises ValueError until the records are read."""
        if self._scaler is None:
            raise ValueError("the autoscaler is starting")
        return msgspec.to_builtins(self._scaler.status(self._reactor.now_ms(), system.wall_time(), self._decisions))

    def _guarded(self, action: Callable[..., object]) -> Callable[..., None]:
        def run(*arguments: Any) -> None:
            try:
                if not self._closed:
                    action(*arguments)
            except FtrayError as error:
                self._on_failed(str(error))
            except Exception as error:
                self._reactor.internal_error("the autoscaler", error, alone=True)
                self._on_failed(f"an internal error: {error!r}")

        return run

    # --- the GCS ------------------------------------------------------------------------------------------------------

    def _read[T](self, key: bytes, kind: type[T]) -> T | None:
        record = self._replica.state.store.kv.get(kv_key(AUTOSCALER, key))
        return records.decode(record.value, kind) if record is not None else None

    def _commit(self, command: AnyCommand, done: Callable[[], None]) -> None:
        def on_result(result: Result) -> None:
            if not result.ok:
                raise FtrayError(f"the GCS did not store the autoscaler's state: {result.message}")
            done()

        if not self._replica.is_leader:
            raise ReplicaClosedError("this head no longer leads")
        self._replica.propose(Request(b"", 0, encode_command(command)), self._guarded(on_result))
        self._server.wake()

    def _start(self) -> None:
        self._configure()
        self._nodes.follow(self._replica.state.store.nodes.values())
        origin = self._read(records.ORIGIN_KEY, Origin) or Origin(system.urandom(3).hex())
        self._commit(KvPut(AUTOSCALER, records.ORIGIN_KEY, records.encode(origin)), partial(self._load, origin))

    def _load(self, origin: Origin) -> None:
        prefix = kv_key(AUTOSCALER, records.LAUNCH_PREFIX)
        rows = self._replica.state.store.kv
        found = [
            records.decode(rows[key].value, LaunchRecord) for key in sorted(x for x in rows if x.startswith(prefix))
        ]
        launches = effects.Launches(origin.prefix, found, self._reactor.now_ms())
        self._scaler = Scaler(self._configure(), launches, lambda: system.urandom(5).hex())
        self._read_request()

    def _configure(self) -> StoredSpec:
        stored = self._read(records.SPEC_KEY, StoredSpec)
        if stored is None:
            raise FtrayError("its configuration was deleted")
        types = launchable(stored)
        self._open_provider(stored)
        self._leader.actors.set_launchable(types)
        self._nodes.announce(types)
        self._server.wake()
        if self._scaler is not None:
            self._scaler.configure(stored)
            self._step_soon()
        return stored

    def _open_provider(self, stored: StoredSpec) -> None:
        info = self._info
        self._token = self._reactor.token
        access = ClusterAccess(
            name=stored.spec.name,
            cluster_id=info.cluster_id.hex(),
            token=self._token.hex(),
            tls_dir=info.tls_dir or None,
            session_root=os.path.dirname(info.session_dir),
        )
        self._provider = ProviderCalls(self._services, partial(self._create, stored.spec, access))

    def _read_request(self) -> None:
        self._request = self._read(records.REQUEST_KEY, ResourceRequest) or ResourceRequest()
        self._step_soon()

    def on_changes(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.table in _SURVEYED:
                if isinstance(change.record, NodeRecord):
                    self._nodes.follow([change.record])
                self._step_soon()
            elif change.key in (_SPEC, _REQUEST):
                self._guarded(self._configure if change.key == _SPEC else self._read_request)()

    # --- steps --------------------------------------------------------------------------------------------------------

    def _step_soon(self) -> None:
        store = self._replica.state.store
        size = len(store.nodes) + len(store.actors) + len(store.placement_groups)
        self._step_later(min(STEP_MS + size * STEP_MS_EACH, STEP_MAX_MS))

    def _step(self) -> None:
        if (scaler := self._scaler) is None or self._is_paused:
            return
        if self._token != self._reactor.token:
            self._open_provider(scaler.stored)
        store = self._replica.state.store
        now_ms = self._reactor.now_ms()
        tables = store.nodes.values(), store.actors.values(), store.placement_groups.values()
        found = survey(*tables, self._nodes.usage, self._request, launchable(scaler.stored))
        for effect in scaler.step(found, now_ms, system.wall_time()):
            self._run(scaler.launches, effect)
        if self._timer is not None:
            self._timer.cancel()
        if scaler.launches.wake_ms < inf:
            self._timer = self._reactor.call_later(scaler.launches.wake_ms - now_ms, self._step_soon)

    def _run(self, launches: effects.Launches, effect: effects.Effect) -> None:
        def then(report: Callable[..., None]) -> Callable[..., None]:
            """A callback that passes its arguments and the time to `report`, and asks for a step."""

            def done(*outcome: Any) -> None:
                report(*outcome, self._reactor.now_ms())
                self._step_soon()

            return self._guarded(done)

        def on_listed(outcome: list[Machine] | ProviderError, now_ms: float) -> None:
            launches.on_listed(outcome, now_ms, system.wall_time())

        match effect:
            case effects.Store(launch_id, record):
                key = records.LAUNCH_PREFIX + launch_id.encode()
                command = (
                    KvDelete(AUTOSCALER, key) if record is None else KvPut(AUTOSCALER, key, records.encode(record))
                )
                self._commit(command, then(partial(launches.on_stored, launch_id)))
            case effects.Start(record):
                heads = self._server.heads.endpoints() if self._server.heads is not None else (self._info.address,)
                launch = launch_of(record, heads)
                self._provider.start(lambda x: x.launch(launch), then(partial(launches.on_started, launch.launch_id)))
            case effects.Terminate(machine):
                self._provider.start(lambda x: x.terminate(machine), then(partial(launches.on_terminated, machine)))
            case effects.ListMachines():
                self._provider.start(lambda x: x.machines(), then(on_listed))
            case effects.Cordon(node_id):
                self._leader.actors.placement.leave(node_id)
            case effects.Drain(node_id, reason, only_lossless):
                self._nodes.drain(node_id, reason, only_lossless)
            case effects.Note(kind, text):
                log.log(logging.WARNING if kind == "failed" else logging.INFO, "%s", text)
                self._decisions.append(Decision(time_s=system.wall_time(), text=text))
                if kind != "draining":  # The node's drain is an event already.
                    self._history.record(Event(system.wall_time(), f"autoscaler_{kind}", clip(f"autoscaler: {text}")))
