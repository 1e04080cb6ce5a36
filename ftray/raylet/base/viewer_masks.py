"""Reports the values of this node's `env_vars` to the GCS, and gets all of the cluster's for a viewer's query.

Role: shell, under the reactor's lock. Output and errors travel between nodes and outlive their workers, so a node must
also hide the values of environments that it has never had.

Rule: a viewer's query waits for the leader. An earlier answer could lack a value.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import msgpack

from ftray.base import system
from ftray.base.masking import Mask, values_to_hide
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.history.storage import values_key
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import HIDDEN_VALUES, HISTORY
from ftray.gcs.state.tables import KvRecord, Record, Table, kv_key


class ViewerMasks:
    def __init__(self, reactor: Reactor, gcs: GcsClient) -> None:
        self._reactor = reactor
        self._gcs = gcs
        self._last_key = b""

    def report(self, variables: Mapping[str, str]) -> None:
        if values := values_to_hide(variables):
            record = msgpack.encode(sorted(values))
            key = values_key(system.wall_time(), record)
            if key != self._last_key:  # An environment is made anew whenever its last worker has ended.
                self._last_key = key
                self._gcs.command(KvPut(HISTORY, key, record), lambda result: None)

    def fetch(self, on_mask: Callable[[Mask], None], on_error: Callable[[str], None]) -> None:
        def on_read(record: Record | None) -> None:
            assert isinstance(record, KvRecord)
            tokens = (each.hex().encode() for each in self._reactor.keyring.read().accepted)
            on_mask(Mask((*msgpack.decode(record.value, type=list[bytes]), *tokens)))

        self._gcs.read(Table.KV, kv_key(HIDDEN_VALUES, b"all"), on_read, on_error=lambda code, text: on_error(text))
