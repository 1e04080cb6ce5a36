"""The queries with which a driver or worker follows the life of a peer."""

from __future__ import annotations

from types import SimpleNamespace

from ftray.base.wire.failure_detector import ProcessStatus
from ftray.base.wire.messages import CheckLiveness, LivenessReply
from ftray.owner.shell.rpc.liveness import Liveness

PEER = b"p" * 16
FIRST = "unix:/first"
SUCCESSOR = "unix:/successor"


def test_the_query_about_a_process_follows_it_to_its_successor():
    """The node that was asked first does not report the death of a successor on another node."""
    sent = []
    runtime = SimpleNamespace(closed=False, reactor=SimpleNamespace(dirty=[]))
    raylet = SimpleNamespace(send=sent.append, router=SimpleNamespace(register=lambda kind, handler: None))
    liveness = Liveness(runtime, raylet, None, print)
    liveness.lost(PEER, FIRST, "closed by the peer")
    for endpoint in (FIRST, "", SUCCESSOR, SUCCESSOR):
        liveness.on_raylet_report(LivenessReply(PEER, ProcessStatus.HERE, endpoint=endpoint))
    assert sent == [CheckLiveness(PEER, FIRST), CheckLiveness(PEER, SUCCESSOR)]
