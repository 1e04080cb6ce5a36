"""Which releases share a cluster with this one, and what differs in the previous one.

Role: pure. Only `PREVIOUS` does. Stored formats are another matter: those of all releases open.

A peer of `PREVIOUS` differs as follows. Remove each branch when that release is no longer the previous one.

| it lacks | known by | so |
| --- | --- | --- |
| commands of edition 4 | Raft's `Hello.edition` | the leader rejects them: no parking, restart or restore of actors |
| `RegisterLateActor`, `CreateLateGroup` | as above | a finished job's actors create nothing detached |
| `ActorLoadFailed` | `GcsHello.reports_loads` | the leader precedes a placement on it with `ExpectLoad` |
| `ActorRecord.parked` | | it sees a parked actor as RESTARTING |
| `PeekState` | `ReplicaHello.allows_peeks` | it gives no state to an export or a backup |
| `StopActor.restarts` | | its actor finishes all pending calls before a restart |
| `ActorCreation.ends_with_node` | | its node moves every detached actor in a drain |
| `StopActor.killed` | | while it leads, the objects of a killed actor get a successor |
| `RollCallProgress` | `RollCall.wants_progress` | a silent process of any job delays the readers of a lost put |
| `SuccessorLocation.moves` | -1 | its announcements always count; its roll calls name `dead_nodes` |
| `OwnerReleased` | `moves` is -1 in its request or reply | a host passes an owner on at once |
| `CopyRecords.moves`, `Claim.moves` | -1, or absent | they count only if no other node is known to have the owner |
| `NodeHello.incarnation` | 0 | its links are accepted from any incarnation |
| the empty name of a record replica | | it may name its first replica after its death (`CLAIM_MS`) |
| `ReturnsHeld.declined` | | its actors keep the references in a reply that is made after it was declined |
| `FindObjects.is_origin` | | its searches also find the result of an attempt that did not count |
| `PushActorTask.key` | | calls between durable actors have no guarantees across the caller's crash |
| `ReportMetrics`, `ReportTasks` | `Registered.takes_reports` | a node keeps neither from the other release's driver |
| `LeaseDemand.priority`, `heap_bytes` | | its node ignores both, also for its clients' demand on other nodes |
| `LeaseHeap` | no `LeaseDemand.heap_bytes` | it learns no sizes; a lease that has grown is only recalled |
| `NodeLoad.heap_bytes` | None | it counts as having memory for any task |
| `NodeLoad.acknowledged` | None | an old event on an open link counts as arrived |
| `PeerPong.running` | | blocked workers start further ones sooner |
| `CollectGarbage` | `collects_garbage` at registration | its processes collect no garbage for waiting work |
| `HoldKey`, `ReleaseKeys` | their rejection | exported functions stay until their job ends |
| `TasksThrottled` | `Registered.takes_reports` | its node's status omits throttled tasks |
| `AttemptReport` | `PeerHello.takes_attempt_reports` | its owners and nodes count no costs of jobs |
| `ReadSlices` | `SlicesRead.whole` | whole containers are fetched from it; its workers load pointers as pickles |
| `PushTask.slices` | no container in the reply | its workers make separate returns |
| `TaskReturns.store_bytes` | 0 | its store is not counted for backpressure |
| the field `preload` of an environment | | its node fails the setup, and names the field |
| `PeerStates.lifetime_s`, `TakeObjects.may_refuse` | | its node's owners protect nothing; it takes any copy |
| `ProgressTurn` | its refusal | `save_progress` raises under its driver or owner |
| the queries `process_usage` and `profile` | their refusal | its node gives no usage and no profiles |
| the queries `replicate` and `job_log_offer` | their refusal | it cannot be given heads, or drained output |
| `KillWorker.grace_ms`, the query `stop_job` | its refusal | its node gives no grace times, and stops no driver |
| evidence of checkpoints | its absence | its results are stored and used unverified (`checkpoints/verdicts.py`) |
| the archive | its refusal of `archive_feed` | its nodes are not copied, and its heads keep no copies |
| `task_stream`, `TaskReport.attempts` | their refusal, or absence | its owners' tasks have no attempts or lanes |
| our pickling functions | | durable state uses only those of the standard library (`serialization/durable/`) |

It also expects these flags to be true, though this release does not depend on them: `GcsHello.runs_durable`,
`NodeHello.checks_owners` and `keeps_records`, `RegisterClient.wants_peer_states` and `answers_roll_calls`,
`Registered.keeps_*`, `NodeRemoved.undecided` and `LeaseGranted.shrinks`.

An older peer is refused at its first message, with `too_old`:

| peer | known by | refused in |
| --- | --- | --- |
| a node or head that joins | no `GcsHello.runs_durable` | `gcs/server.py` |
| a node that another head has admitted | no `NodeHello.keeps_records` | `raylet/cluster/peer_server.py` |
| a driver | no `RegisterClient.answers_roll_calls` | `raylet/cluster/client_server.py` |
| a head or node that this process joins | it states no version of Python | `handshake.python_mismatch` |
| any of the first release | a lower `PROTOCOL_VERSION` | the handshake |
"""

from __future__ import annotations

PREVIOUS = "5f46064"


def too_old(peer: str) -> str:
    """Why `peer`, such as 'the head at HOST:PORT', is refused."""
    return (
        f"{peer} runs a release of ftray before commit {PREVIOUS}, which cannot share a cluster with releases after "
        f"that commit. Upgrade all heads and nodes to {PREVIOUS} first, or stop them all and start them with the new "
        "release"
    )
