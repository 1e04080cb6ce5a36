"""Which releases share a cluster with this one, and what differs in the previous one.

Role: pure. Only `PREVIOUS` shares a cluster. Stored formats are another matter: those of all releases open.

A peer of `PREVIOUS` differs as follows. Remove each branch when that release is no longer the previous one.

| it lacks | known by | so |
| --- | --- | --- |
| the query `release` | its refusal | a node that joins tells it from older releases by the queries that it lists |
| value ids | no `knows_value_ids` | attempts for it or on it share an id; as a reader it needs `legacy_readers.py` |
| `Value.digest`, `PackedTask.digests` | 0; empty | the values that it makes or hands over are not compared |
| `WriteState.size_bytes` | 0 | its state is refused only as it arrives, and displaces no other |
| `ReplicaRefusal.is_full` | | its refusal is logged only after 5 s |
| `RecordsHeld.is_full` | | it takes any records, and stays with a full replica |
| `SaveProgress.call`, `base` | `Part.knows_calls` | its driver keeps no progress of batched calls, and gets all keys |
| `SaveProgress.size_bytes` | 0 | the keeper estimates the size from the first part |
| `PauseOutput` | no `store_used` in its replies | its actors and generators are not paused |
| `ObjectCreated.used_share` | | only drivers attach to a node of another release, and they do not read it |
| `CopiesKept.timed_out` | false | its drivers do not warn of an object whose second copy is late |
| `WhatIsAwaited` | its refusal | a worker whose tasks wait for it shares its accelerators |
| `AwaitFreed`, `Serialized.is_cached` | its refusal | it caches no values, and nobody caches those that it owns |
| `ALL_INDEXES` | | its successors keep the references in a reply that the network has lost |
| `WasteFound` | its refusal | no hint is logged about its objects |
| `ConstructorFailed` | its refusal | the error of an actor whose handle was dropped may go unreported |
| `PackedLineage.pinned` | | as a successor it keeps only the objects that have borrowers |
| `PackedTask.options` | None | tasks from or to it have only the options with legacy fields (`lineage_transfer.py`) |
| `fence_messages.py` | no `LeaseDemand.takes_fences` or `LeaseGranted.fenceable` | its leases are never fenced |
| `LeaseGranted.backfill_ms` | no `LeaseDemand.takes_fences` | its owners are offered no reserved CPUs |
| footprints of checkpointed calls | no `Runner.site` | files and actors of tasks that it submits or runs are unseen |
| `NodeFenced.cluster_stops` | | its node ends all work when the cluster stops, as if it were fenced |
| the query `announce_stop` | its refusal | drivers are not told when its heads stop the cluster |
| `FOR_NODES`, `ListJobFiles` | its refusal | its workers get no project, and its jobs share one copy of their files |
| `py_executable`, `sent_files` | | it refuses the former, and installs a local wheel from its own disk |
| `VersionsDiffer` | its refusal | its drivers and workers do not warn of a package's version |
| `code_parts.py` | | its workers fail the calls of a function above `value_bytes_max` |
| `PoolTurn` | its refusal | progress raises in its pools |
| bundles of a pool | 0 as the third field of the reply to `setup` | its workers get each batch in a call of its own |
| packed rows in Dask's shuffles | no answer to `release` | a computation that starts beside it uses Dask's own tasks |
| `ProgressWarning` | its refusal | the worker logs the warning |
| `needed_slices`, `ObjectsMoved.trimmed` | | it trims nothing, and its owners cannot rerun for a trimmed slice |
| `CollectGarbage.only_if_idle` | | it asks for collections while other work advances |
| `wait_messages.py`, queries about waits | no `explains_waits`; its refusal | explanations and warnings leave it out |
| `EarlyCall.sources` | its absence | an early call that it has recorded matches a call with any result |
| `PushActorTask.durable_caller` | empty | its successor's calls wait a minute, even while it is still restarting |
| idempotency keys | | its actors fail a keyed call with an `AttributeError` (`durable_calls.KEY_MARK`) |
| format 2 of a durable actor's log | | it does not load a state with idempotency keys or a `DurableDict` |
| `WillResend` | its refusal | a call that its next incarnation has not sent again within a minute fails |
| `AskCallTurn` | its refusal | retries reach its actors together, and each pays for the next crash |
| `GetDeathCause.node_id`, `DeathCauseReply.start_marks` | None | all calls in flight pay for an actor's crash |
| `NodeRemoved.is_spot`, `is_requested` | false | its drivers take a lost spot node for one without a label |
| `ProgressTurn.digest` | 0 | each save of its workers counts as an advance |
| `TakeTokenStep`, `keyring.py` | its refusal; no `RegisterClient.has_keyring` | a rotation does not begin |
| XXH3 of spill files | no `has_keyring` or `knows_value_ids` | files between it and this release have a CRC-32 |
| `open_channel` of a queue's actor | its error | each operation of that queue is a call |
| viewer tokens | its handshake fails | viewers reach it through a head, and need a leader of this release |
| `TaskReport.wall_us`, `NodeTasks.wall_s` | empty | the tasks that it owns add no wall time |
| `GetTaskStream.period`, `job_ids` | no `NodeStream.is_selected` | a stream with either leaves its tasks out |
| the outcomes `..._hit_again` | | its history shows such a loss as pending until the job ends |

Such a peer also expects these flags to be true: `GcsHello.runs_durable` and `reports_loads`, `NodeHello.keeps_records`,
`RegisterClient.answers_roll_calls` and `collects_garbage`, `Registered.takes_reports` and `collects_garbage`,
`PeerHello.takes_attempt_reports`, `RollCall.wants_progress` and `ReplicaHello.allows_peeks`.

An older peer is refused at its first message, with `too_old`:

| peer | known by | refused in |
| --- | --- | --- |
| a node or head that joins | no `GcsHello.reports_loads` | `gcs/server.py` |
| a node that another head has admitted | no `NodeHello.incarnation` | `raylet/cluster/peer_server.py` |
| a driver | no `RegisterClient.collects_garbage` | `raylet/cluster/client_server.py` |
| a member of the cluster that this node joins | `is_older_than_previous` | `raylet/cluster/admission.py` |
| the node that this driver joins | no `Registered.takes_reports` | `api/startup/joining.py` |
| a member or node of the second release | it states no version of Python | `handshake.python_mismatch` |
| any process of the first release | a lower `PROTOCOL_VERSION` | the handshake |
"""

from __future__ import annotations

PREVIOUS = "5331cec"


def is_older_than_previous(refusal: str) -> bool:
    """Judges a node by its error for `GetRelease`, which lists the queries that the node knows."""
    return refusal.startswith("unknown query") and "process_usage" not in refusal


def too_old(peer: str) -> str:
    """Why `peer`, such as 'the head at HOST:PORT', is refused."""
    return (
        f"{peer} runs a release of ftray before commit {PREVIOUS}, which cannot share a cluster with releases after "
        f"that commit. Upgrade all heads and nodes to {PREVIOUS} first, or stop them all and start them with the new "
        "release"
    )
