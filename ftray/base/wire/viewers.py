"""What the holder of a viewer token may send to a node.

Role: pure. The reactor asks `refusal_of` before any handler sees a message from a viewer. `handshake.py` has the roles
that a viewer's link may take, and `gcs/viewer_reads.py` the records that it may read.

Rule: whatever is not listed is refused. List a query only if it changes nothing, starts no program, and its answer has
no token, no environment variable and no object's value, apart from what a mask hides.
"""

from __future__ import annotations

from ftray.base.wire import node_queries as q
from ftray.base.wire.head_messages import GcsHello, GcsPing, GcsRead
from ftray.base.wire.head_queries import GetHeadStatus
from ftray.base.wire.messages import Message, ToolQuery, ToolReply
from ftray.base.wire.tokens import VIEWER_REFUSAL
from ftray.exceptions import ProtocolError

_WAIT_FACTS = "wait_facts"
"""`waits.facts.FactsWanted`, which belongs to a higher layer."""

TEXT_QUERIES = frozenset(
    kind.what
    for kind in (
        q.GetPending, q.GetTaskStream, q.GetTimeline, q.ListAttempts, q.ListRuntimeEnvs, q.ListTasks,
        q.ReadArchivedLog, q.ReadJobLog, q.ReadLog,
    )
) | {_WAIT_FACTS}  # fmt: skip
"""The queries whose answers have output, errors or other free text, which the node masks (`masking.py`)."""
QUERIES = TEXT_QUERIES | {
    kind.what
    for kind in (
        GetHeadStatus, q.GetAutoscalerStatus, q.GetMemory, q.GetMetrics, q.GetNode, q.GetObjectCopies, q.GetPeers,
        q.GetProcessUsage, q.GetResources, q.GetStartTimes, q.GetStatus, q.GetStoreSizes,
        q.GetUtilization, q.ListActorStates, q.ListArchivedLogs, q.ListLogs, q.ListTaskCopies, q.ReadArchivedSamples,
    )
}  # fmt: skip


def refusal_of(message: Message) -> ToolReply | None:
    """None if the message is allowed, or the reply to a refused query. Raises ProtocolError for other messages."""
    match message:
        case GcsHello(node_id=b"") | GcsPing(wanted=None) | GcsRead(wait=False):
            return None
        case ToolQuery(what=q.Relay.what, arguments={"what": str(relayed)}) if relayed in QUERIES:
            return None
        case ToolQuery() if message.what in QUERIES:
            return None
        case ToolQuery():
            return ToolReply(message.request, VIEWER_REFUSAL)
    raise ProtocolError(f"{type(message).__name__} is refused: {VIEWER_REFUSAL}")
