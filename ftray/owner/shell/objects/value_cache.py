"""Keeps the deserialised values of `put(value, cached=True)`, so that a process loads each of them once.

Role: shell. The cache holds no reference to an object, which would keep it alive. A reader asks the owner
`AwaitFreed`, and drops the value at any reply: the object is freed, or its owner is dead.
A put's value never changes, so an entry that is dropped early or late costs only time or memory.

Rule: a value is dropped in a callback thread, because its finalisers are user code.

Rejected: copying the buffers out of the store (each worker would have its own arrays); a time limit (a table would be
loaded again after each pause of the program).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from ftray.base.wire.messages import PeerHello
from ftray.base.wire.peer_messages import PeerQuery
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime


class AwaitFreed(PeerQuery):
    """Asks an owner to reply when it has freed this object."""

    what = "await_freed"
    object_id: bytes


class _Cached(NamedTuple):
    value: Any
    size_bytes: int


class ValueCache:
    """One process's cached values, and the readers of its own. Methods run under the runtime's lock unless noted."""

    def __init__(self, runtime: Runtime, peers: Peers, callbacks: Callbacks) -> None:
        self._runtime = runtime
        self._peers = peers
        self._callbacks = callbacks
        self.values: OrderedDict[bytes, _Cached] = OrderedDict()
        """The values by object id, from the least to the most recently used."""
        self._size_bytes = 0
        self.watched: dict[bytes, dict[bytes, Reply]] = {}
        """The objects whose end this process awaits. Those that it owns have the unanswered queries, by reader."""
        peers.serve(AwaitFreed, self._on_query)

    def find(self, object_ids: Iterable[bytes]) -> dict[bytes, Any]:
        """The cached values among these objects. Not under the lock."""
        with self._runtime.lock:
            found = {x: self.values[x].value for x in object_ids if x in self.values}
            for object_id in found:
                self.values.move_to_end(object_id)
        return found

    def add(self, object_id: bytes, value: Any, size_bytes: int) -> None:
        """Keeps a value that has just been loaded, even if it alone exceeds the limit. Not under the lock."""
        runtime = self._runtime
        limit_bytes = runtime.config.cached_bytes_max
        with runtime.lock:
            if not limit_bytes or object_id in self.values or not self._watch(object_id):
                return
            while self.values and self._size_bytes + size_bytes > limit_bytes:
                self.drop(next(iter(self.values)))
            self.values[object_id] = _Cached(value, size_bytes)
            self._size_bytes += size_bytes
            runtime.flush()

    def _watch(self, object_id: bytes) -> bool:
        """Arranges the call of `on_freed`. Returns False if the object or its owner is gone."""
        entry = self._runtime.entries.get(object_id)
        if entry is None or self._runtime.closed:
            return False
        if entry.owner is not None and object_id not in self.watched:
            channel = self._peers.link_to(entry.owner, entry.owner_endpoint)
            if channel is None:
                return False
            self._peers.ask(channel, AwaitFreed(object_id), lambda answer: self.on_freed(object_id))
        self.watched.setdefault(object_id, {})
        return True

    def _on_query(self, reader: PeerHello, query: AwaitFreed, reply: Reply) -> None:
        entry = self._runtime.entries.get(query.object_id)
        if entry is None or entry.owner is not None:
            reply(b"")
        else:
            self.watched.setdefault(query.object_id, {})[reader.worker_id] = reply

    def on_freed(self, object_id: bytes) -> None:
        self.drop(object_id)
        for reply in self.watched.pop(object_id, {}).values():
            reply(b"")

    def on_process_dead(self, worker_id: bytes) -> None:
        for readers in self.watched.values():
            readers.pop(worker_id, None)

    def drop(self, object_id: bytes) -> None:
        if object_id in self.values:
            self._size_bytes -= self.values[object_id].size_bytes
            self._callbacks.submit(partial(self._release, [self.values.pop(object_id)]))

    def _release(self, dropped: list[_Cached]) -> None:
        """Frees a value, and then the references and views that were in it. Not under the lock."""
        dropped.clear()
        with self._runtime.lock:
            if not self._runtime.closed:
                self._runtime.process_releases()
                self._runtime.flush()
