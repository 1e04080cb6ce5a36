"""Reports the error of a constructor whose actor has lost its last handle before its creator heard from the GCS.

Role: shell, under the runtime's lock. The GCS records only the first cause of an actor's death, which may be the
release of its handle. So the actor's worker also tells the creator itself.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from ftray.base.dicts import put_bounded
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.peer_messages import PeerQuery
from ftray.exceptions import ActorDiedError, TaskError
from ftray.owner.shell.objects.error_reports import ErrorReports
from ftray.owner.shell.rpc.peers import Reply
from ftray.owner.tasks.actor_calls import DEAD, ActorCalls
from ftray.owner.tasks.unread_errors import Failure

DROPPED_MAX = 10_000


class ConstructorFailed(PeerQuery):
    what = "constructor_failed"
    actor_id: bytes
    class_name: str
    traceback: str


class ConstructorErrors:
    def __init__(self, reports: ErrorReports, calls: Mapping[bytes, ActorCalls]) -> None:
        self._reports = reports
        self._calls = calls
        self._failed: dict[bytes, ConstructorFailed] = {}
        """The failures of actors that still have a handle."""
        self._dropped: OrderedDict[bytes, None] = OrderedDict()
        """The latest actors that have lost their handles before they were known to be alive or dead."""

    def on_failed(self, peer: PeerHello, message: ConstructorFailed, reply: Reply) -> None:
        if message.actor_id in self._dropped:
            del self._dropped[message.actor_id]
            self._report(message)
        elif message.actor_id in self._calls:
            self._failed[message.actor_id] = message
        reply(b"")

    def on_forgotten(self, calls: ActorCalls) -> None:
        message = self._failed.pop(calls.actor_id, None)
        if calls.state == DEAD or calls.worker_id:
            return
        if message is not None:
            self._report(message)
            return
        put_bounded(self._dropped, calls.actor_id, None, DROPPED_MAX)

    def _report(self, message: ConstructorFailed) -> None:
        name = f"{message.class_name}.__init__"
        cause = TaskError(name, message.traceback)
        error = ActorDiedError(cause, actor_id=message.actor_id.hex(), class_name=message.class_name)
        self._reports.add(Failure(name, error), ())
