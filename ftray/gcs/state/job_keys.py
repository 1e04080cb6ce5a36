"""Job-scoped keys, and their cleanup when a job or an actor ends.

Role: pure, on the store. `JobKvPut` ties a key to a job: an exported function, or the metadata for a named actor's
handle. An entry in the namespace `JOB_KEYS` records that: the job id, then the table key. A key put by several jobs
(functions are keyed by content hash) is deleted with the last of them.

Rules
- A job keeps its keys while it runs, and while its actors live: detached ones, and those that they own.
- A key that a job has only *held* (`HoldKey`) goes earlier, with its last holder. The entry's value lists the holders.
  It is empty if the key stays: after a `JobKvPut`, or with more than `HOLDERS_MAX`. A holder that exits stays listed.
- Puts from an ended job are rejected, since nothing would delete them.
- A key with `Lifetime.ACTOR` (`namespaces.py`) is deleted with its actor, not only with its job.
- Entries are indexed by job and by key, so cleanup costs time only for those that end.
"""

from __future__ import annotations

from ftray.base.ids import JOB_ID_BYTES, WORKER_ID_BYTES
from ftray.gcs.state import packages
from ftray.gcs.state.namespaces import ENDING_WITH_ACTOR, JOB_KEYS
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import ActorRecord, ActorState, JobState, KvRecord, Table, kv_key

HOLDERS_MAX = 64


def note(store: Store, job_id: bytes, key: bytes) -> None:
    """Records that the job needs the key."""
    entry = KvRecord(JOB_KEYS, job_id + key, b"")
    if store.kv.get(kv_key(JOB_KEYS, entry.key)) != entry:
        store.put(entry)


def hold(store: Store, job_id: bytes, key: bytes, holder: bytes) -> None:
    """Records that a process of the job needs the key."""
    entry = store.kv.get(kv_key(JOB_KEYS, job_id + key))
    holders = _holders(entry)
    if entry is None or (holders and holder not in holders):
        store.put(KvRecord(JOB_KEYS, job_id + key, b"".join([*holders, holder]) if len(holders) < HOLDERS_MAX else b""))


def release(store: Store, job_id: bytes, key: bytes, holder: bytes) -> bool:
    """Undoes `hold`. Returns whether the key was deleted."""
    entry = kv_key(JOB_KEYS, job_id + key)
    holders = _holders(store.kv.get(entry))
    if holder not in holders:
        return False
    holders.remove(holder)
    if holders:
        store.put(KvRecord(JOB_KEYS, job_id + key, b"".join(holders)))
        return False
    return _end_use(store, entry, key)


def _holders(entry: KvRecord | None) -> list[bytes]:
    value = b"" if entry is None else entry.value
    return [value[at : at + WORKER_ID_BYTES] for at in range(0, len(value), WORKER_ID_BYTES)]


def _end_use(store: Store, entry: bytes, key: bytes) -> bool:
    store.delete(Table.KV, entry)
    unused = key in store.kv and not store.key_uses_of_key(key)
    if unused:
        store.delete(Table.KV, key)
    return unused


def inherit(store: Store, former_id: bytes, job_id: bytes) -> None:
    """An actor moves to another job. Tasks in its saved state may still need the functions of its former one."""
    for entry in store.key_uses_of_job(former_id):
        note(store, job_id, store.kv[entry].key[JOB_ID_BYTES:])


def deleted(store: Store, key: bytes) -> None:
    """The key was deleted: no job needs it any more."""
    for entry in store.key_uses_of_key(key):
        store.delete(Table.KV, entry)


def is_over(store: Store, job_id: bytes) -> bool:
    """Whether the job has finished and has no live actors. False for an unknown job."""
    job = store.jobs.get(job_id)
    return job is not None and job.state is JobState.FINISHED and not store.job_has_live_actors(job_id)


def clean_up(store: Store) -> None:
    """After a command: deletes the unneeded keys of the jobs and actors that it ended."""
    jobs: dict[bytes, None] = {}
    for table, key, old in store.touched():
        if table is Table.ACTORS:
            actor = store.actors.get(key)
            if actor is not None and actor.state is ActorState.DEAD:
                for namespace in ENDING_WITH_ACTOR:
                    _release(store, kv_key(namespace, key))
                jobs[actor.job_id] = None
            if isinstance(old, ActorRecord):  # it may have been another job's last actor
                jobs[old.job_id] = None
        elif table is Table.JOBS:
            jobs[key] = None
    for job_id in jobs:
        if is_over(store, job_id):
            _job_over(store, job_id)


def _job_over(store: Store, job_id: bytes) -> None:
    for entry in store.key_uses_of_job(job_id):
        _end_use(store, entry, entry[len(kv_key(JOB_KEYS, job_id)) :])
    packages.job_over(store, job_id)


def _release(store: Store, key: bytes) -> None:
    if key in store.kv:
        store.delete(Table.KV, key)
    deleted(store, key)
