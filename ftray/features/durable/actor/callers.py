"""The callers of a durable actor: which channel of each is current, and which of them are dead.

Role: shell, in the actor's main thread.

Rules:
- Only a caller's newest channel is served. An older one may still hold a copy of a call whose reply has since been
  acknowledged and dropped.
- A closed channel is served until its calls have run. Only then may its caller's replies be dropped.
- A caller that has replies but no channel is checked, less and less often, until it returns or is dead.
- A caller that is durable itself is known by its actor id, and is dead when that actor is.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.ids import CallerId, CallKey
from ftray.base.wire.durable_calls import keys_in
from ftray.base.wire.messages import PushActorTask
from ftray.base.wire.reactor import Link
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.log.records import Address, DurableLog
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.state import Runtime

CHECK_S = Backoff(0.5, 60.0)
NUMBERS_MAX = 10_000
"""How many callers' channel numbers are remembered."""
STALE = b"stale"
"""`Link.tag` of a channel that is no longer served. That of a current one is its caller's id."""


class Callers:
    def __init__(
        self, runtime: Runtime, log: DurableLog, commits: Committer, liveness: Liveness, gcs: GcsAccess
    ) -> None:
        self._gcs = gcs
        self._runtime = runtime
        self._log = log
        self._commits = commits
        self._liveness = liveness
        self._links: dict[CallerId, Link] = {}
        self._numbers: dict[CallerId, int] = {}
        self.closed: deque[Link] = deque()
        """Channels that have closed. Any thread appends."""
        self._absent = dict.fromkeys(log.callers, 0.0)
        """For each caller without a channel: when to ask next whether it is dead, if it is durable and has no
        replies."""
        self._dead_actors: set[CallerId] = set()
        """Absent callers that the GCS has reported. Any thread adds, under the lock."""
        self._pause_s = CHECK_S.first
        self.check_at_s = system.monotonic() + CHECK_S.first if self._absent else None

    def on_resume(self, link: Link, message: PushActorTask, payload: Any) -> None:
        peer = link.peer
        number = message.attempt
        caller = CallerId(message.key or peer.worker_id)
        unanswered = keys_in(payload)
        with self._runtime.lock:
            known = self._log.callers.get(caller)
            forgotten = caller in self._liveness.dead and known is None and caller in self._numbers
            if number <= max(self._numbers.get(caller, 0), known.channel if known else 0) or forgotten:
                link.tag = STALE
                return
            self._numbers.pop(caller, None)
            self._numbers[caller] = number
            if len(self._numbers) > NUMBERS_MAX:
                del self._numbers[next(iter(self._numbers))]
            if caller in self._links:
                self._links[caller].tag = STALE
            self._links[caller] = link
            link.tag = caller
            self._absent.pop(caller, None)
            if caller in self._log.callers:
                self._commits.forget(self._log.replies_to(caller, without=set(unanswered)))
            self._log.set_caller(caller, Address(peer.endpoint, peer.node_id, number if message.key else 0))

    def is_served(self, link: Link | None) -> bool:
        """Whether this channel is open, and is its caller's newest."""
        return link is not None and not link.closed and link.tag in self._links

    def on_received(self, link: Link, payload: Any) -> None:
        if link.tag is not STALE:
            with self._runtime.lock:
                self._commits.forget(keys_in(payload))

    def retire(self, link: Link) -> None:
        """Stops serving a closed channel. None of its calls is queued or unstaged."""
        caller, link.tag = link.tag, STALE
        if self._links.get(caller) is link:
            del self._links[caller]
            self._absent[caller] = system.monotonic() + CHECK_S.longest
            soon_s = system.monotonic() + CHECK_S.first
            self._pause_s = CHECK_S.first
            self.check_at_s = min(soon_s, self.check_at_s or soon_s)

    def check(self) -> None:
        """Drops the absent callers that are dead or have no replies, once that is due."""
        if self.check_at_s is None or system.monotonic() < self.check_at_s:
            return
        log = self._log
        with self._runtime.lock:
            replies: dict[CallerId, list[CallKey]] = {}
            for key, (caller, _) in log.replies.items():
                replies.setdefault(caller, []).append(key)
            for caller in list(self._absent):
                address = log.callers[caller]
                if address.channel and caller not in self._dead_actors:
                    if caller in replies or system.monotonic() >= self._absent[caller]:
                        self._absent[caller] = system.monotonic() + CHECK_S.longest
                        self._gcs.actor(caller, partial(self._on_actor, caller))
                    continue
                self._dead_actors.discard(caller)
                if caller in replies and not address.channel and caller not in self._liveness.dead:
                    self._liveness.lost(caller, address.endpoint, "it has no channel to this actor", address.node_id)
                    continue
                del self._absent[caller]
                log.set_caller(caller, None)
                if caller in replies:
                    self._numbers.setdefault(caller, 0)
                    self._commits.forget(replies[caller])
            self._runtime.flush()
        self._pause_s = CHECK_S.after(self._pause_s)
        self.check_at_s = system.monotonic() + self._pause_s if self._absent else None

    def _on_actor(self, caller: CallerId, record: ActorRecord | None) -> None:
        if caller in self._absent and not self._runtime.closed and (record is None or record.state == ActorState.DEAD):
            self._dead_actors.add(caller)
