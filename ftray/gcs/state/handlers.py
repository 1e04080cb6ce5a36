"""Command handlers: one function per command, which validates and then writes.

Role: pure, on the store. A handler returns the result's value, or raises `Refusal` before it writes anything. It also
succeeds if the state is already as requested, as after another client's duplicate.

Rules: a command about an actor or node names its incarnation, and applies only if that is the current one. Checks for
dead owners and nodes reject commands that were still in flight when their sender failed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from ftray.base.ids import JOB_ID_BYTES, group_among
from ftray.gcs.state import commands as c
from ftray.gcs.state import failures, job_keys, lifecycle
from ftray.gcs.state.checks import (
    Refusal,
    Value,
    because,
    check_id,
    check_may_create,
    check_name,
    check_not_draining,
    check_owner,
    check_resources,
    known_job,
)
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.group_handlers import GROUP_HANDLERS
from ftray.gcs.state.namespaces import HANDLES, PACKAGE_USERS
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    Code,
    DeathKind,
    GroupState,
    JobRecord,
    JobState,
    KvRecord,
    NodeRecord,
    NodeState,
    Parked,
    Table,
    WorkerFailureRecord,
    kv_key,
)

RESTORING = "its state is being copied from a backup; if that was interrupted, run `ftray heads restore` again"
KEY_BYTES_MAX = 64 << 10
INCARNATION_MAX = (1 << 63) - 1


# --- nodes ----------------------------------------------------------------------------------------------------------


def register_node(store: Store, command: c.RegisterNode) -> None:
    check_id(command.node_id, "node_id")
    check_resources(command.resources)
    if not 0 <= command.incarnation <= INCARNATION_MAX:
        raise Refusal(Code.INVALID, f"incarnation {command.incarnation} is not in 0..2**63-1")
    known = store.nodes.get(command.node_id)
    if known is not None:
        stale = command.incarnation < known.incarnation
        if stale or (known.state is NodeState.DEAD and command.incarnation == known.incarnation):
            what = "a later incarnation of it is known" if stale else "it was declared dead"
            raise Refusal(
                Code.FENCED,
                f"node {command.node_id.hex()} (incarnation {command.incarnation}) may not join: {what}"
                f"{because(known.cause)}; start it again under a new node id",
            )
        if known.state is NodeState.ALIVE and command.incarnation > known.incarnation:
            reason = f"started again with incarnation {command.incarnation}"
            failures.node_gone(store, known, DeathCauseRecord(node_id=known.node_id.hex(), what="node", reason=reason))
    record = NodeRecord(
        command.node_id,
        command.endpoint,
        command.resources,
        command.labels,
        command.incarnation,
        command.hostname,
        command.pid,
    )
    known = store.nodes.get(command.node_id)
    if known is not None and known.state is NodeState.ALIVE and known.draining:  # it has only reconnected
        record = replace(record, draining=known.draining)
    if known != record:
        store.put(record)


def mark_node_dead(store: Store, command: c.MarkNodeDead) -> None:
    node = _known_node(store, command.node_id)
    _check_incarnation(node, command.incarnation)
    if node.state is NodeState.ALIVE:
        failures.node_gone(store, node, command.cause)


def drain_node(store: Store, command: c.DrainNode) -> None:
    node = _known_node(store, command.node_id)
    if node.state is NodeState.DEAD:
        raise Refusal(Code.ENDED, f"node {command.node_id.hex()} is dead{because(node.cause)}")
    _check_incarnation(node, command.incarnation)
    if not node.draining:
        stay = {each.endpoint for each in store.nodes.values() if each.state is NodeState.ALIVE and not each.draining}
        left = len(stay.intersection(command.heads) - {node.endpoint})
        if command.heads and 2 * left <= len(command.heads):
            raise Refusal(
                Code.ILLEGAL, f"it is a head, and only {left} of {len(command.heads)} would stay: that is no majority"
            )
        reason = command.reason[: failures.CAUSE_CHARS_MAX] or "by request"
        store.put(replace(node, draining=reason))


# --- jobs -----------------------------------------------------------------------------------------------------------


def add_job(store: Store, command: c.AddJob) -> None:
    if len(command.job_id) != JOB_ID_BYTES:
        raise Refusal(Code.INVALID, f"job_id has {len(command.job_id)} bytes instead of {JOB_ID_BYTES}")
    check_id(command.driver_worker_id, "driver_worker_id")
    check_name(command.namespace, "namespace")
    known = store.jobs.get(command.job_id)
    if known is not None:
        if known.driver_worker_id != command.driver_worker_id:
            raise Refusal(Code.EXISTS, f"job id {command.job_id.hex()} is another driver's: draw another")
        if known.state is JobState.FINISHED:
            raise Refusal(Code.ENDED, f"job {command.job_id.hex()} has finished{because(known.cause)}")
        return
    check_owner(store, command.driver_worker_id, command.node_id)
    store.put(
        JobRecord(
            command.job_id,
            command.driver_worker_id,
            command.driver_pid,
            command.node_id,
            command.entrypoint,
            command.namespace,
        )
    )


def finish_job(store: Store, command: c.FinishJob) -> None:
    failures.finish_job(store, known_job(store, command.job_id), command.cause)


def worker_died(store: Store, command: c.WorkerDied) -> None:
    check_id(command.worker_id, "worker_id")
    if command.worker_id not in store.worker_failures:
        store.put(WorkerFailureRecord(command.worker_id, command.node_id, command.cause))
        failures.worker_gone(store, command.worker_id, command.cause)


def owner_moved(store: Store, command: c.OwnerMoved) -> None:
    check_owner(store, command.worker_id, command.node_id)
    for actor in store.actors_owned_by(command.worker_id):
        if actor.owner_node_id != command.node_id:
            store.put(replace(actor, owner_node_id=command.node_id))


# --- key-value ------------------------------------------------------------------------------------------------------


def kv_put(store: Store, command: c.KvPut) -> Value:
    check_name(command.namespace, "namespace")
    if not 1 <= len(command.key) <= KEY_BYTES_MAX:
        raise Refusal(Code.INVALID, f"a key of {len(command.key)} bytes: 1 to {KEY_BYTES_MAX} are allowed")
    if command.namespace == PACKAGE_USERS:
        _check_not_over(store, command.key[:JOB_ID_BYTES])
    old = store.kv.get(kv_key(command.namespace, command.key))
    if old is not None:
        if not command.overwrite:
            raise Refusal(Code.EXISTS, f"the key {command.key[:80]!r} exists in namespace {command.namespace!r}")
        if old.value == command.value:
            return 0
    store.put(KvRecord(command.namespace, command.key, command.value))
    return 1 if old is None else 0


def kv_delete(store: Store, command: c.KvDelete) -> Value:
    check_name(command.namespace, "namespace")
    key = kv_key(command.namespace, command.key)
    if command.prefix:
        to_delete = [each for each in store.kv if each.startswith(key)]
    else:
        to_delete = [key] if key in store.kv else []
    for each in to_delete:
        store.delete(Table.KV, each)
    for each in to_delete:
        job_keys.deleted(store, each)
    return len(to_delete)


def job_kv_put(store: Store, command: c.JobKvPut) -> Value:
    known_job(store, command.job_id)
    _check_not_over(store, command.job_id)
    value = kv_put(store, c.KvPut(command.namespace, command.key, command.value, command.overwrite))
    job_keys.note(store, command.job_id, kv_key(command.namespace, command.key))
    return value


def hold_key(store: Store, command: c.HoldKey) -> Value:
    known_job(store, command.job_id)
    check_id(command.holder, "holder")
    _check_not_over(store, command.job_id)
    value = kv_put(store, c.KvPut(command.namespace, command.key, command.value))
    job_keys.hold(store, command.job_id, kv_key(command.namespace, command.key), command.holder)
    return value


def release_keys(store: Store, command: c.ReleaseKeys) -> Value:
    check_name(command.namespace, "namespace")
    known_job(store, command.job_id)
    return sum(
        job_keys.release(store, command.job_id, kv_key(command.namespace, x), command.holder) for x in command.keys
    )


def _check_not_over(store: Store, job_id: bytes) -> None:
    if job_keys.is_over(store, job_id):
        job = store.jobs[job_id]
        raise Refusal(Code.ENDED, f"job {job_id.hex()} has finished{because(job.cause)}: nothing is kept for it")


# --- actors ---------------------------------------------------------------------------------------------------------


def register_actor(store: Store, command: c.RegisterActor) -> Value:
    check_id(command.actor_id, "actor_id")
    check_name(command.name, "name")
    check_name(command.namespace, "namespace")
    check_resources(command.resources)
    if command.max_restarts < -1:
        raise Refusal(Code.INVALID, f"max_restarts is {command.max_restarts}: -1 (no limit), 0 or more are allowed")
    if command.detached != (command.owner_worker_id is None):
        raise Refusal(Code.INVALID, "a detached actor has no owner, any other has one")
    if command.name:
        named = store.named_actor(command.namespace, command.name)
        if named is not None and named.actor_id != command.actor_id:
            if command.get_if_exists:
                return named.actor_id
            raise Refusal(
                Code.EXISTS,
                f"the name {command.name!r} is taken in namespace {command.namespace!r} by actor "
                f"{named.actor_id.hex()} ({named.class_name}): use another name, or get_if_exists=True",
            )
    known = store.actors.get(command.actor_id)
    if known is not None and known.owner_worker_id == command.owner_worker_id:
        if known.state is ActorState.DEAD:
            raise Refusal(Code.ENDED, f"actor {known.actor_id.hex()} has ended ({known.kind}){because(known.cause)}")
        return known.actor_id
    if command.owner_worker_id is not None:
        check_owner(store, command.owner_worker_id, command.owner_node_id)
    check_may_create(store, command.job_id, command.owner_worker_id, isinstance(command, c.RegisterLateActor))
    incarnation = 0
    leftover = None
    if known is not None:
        reason = "the task that created it ran again, and created it anew"
        failures.end_actor(store, known, DeathKind.OWNER_DIED, DeathCauseRecord(reason=reason))
        known = store.actors[known.actor_id]
        # Raised when it ended.
        incarnation = known.incarnation
        leftover = known.leftover
    store.put(
        ActorRecord(
            command.actor_id,
            command.job_id,
            command.owner_worker_id,
            command.owner_node_id,
            command.class_name,
            command.name,
            command.namespace,
            command.max_restarts,
            command.detached,
            command.resources,
            command.creation,
            incarnation=incarnation,
            leftover=leftover,
            where=getattr(command, "where", None),
        )
    )
    if isinstance(command, c.RegisterRestoredActor):
        cause = DeathCauseRecord(what=command.class_name, reason=RESTORING)
        store.put(lifecycle.parked(store.actors[command.actor_id], Parked.RESTORING, DeathKind.NONE, cause))
    group_id = group_among(command.resources)
    if group_id is not None:
        group = store.placement_groups.get(group_id)
        if group is None or group.state is GroupState.REMOVED:
            cause = group.cause if group is not None and group.cause is not None else DeathCauseRecord()
            failures.end_with_group(store, store.actors[command.actor_id], cause)
    return command.actor_id


def actor_placing(store: Store, command: c.ActorPlacing) -> None:
    actor = _actor(store, command.actor_id, command.incarnation)
    if actor.state is ActorState.PLACING and actor.node_id == command.node_id:
        return
    if not store.node_alive(command.node_id):
        raise Refusal(Code.NOT_FOUND, f"no live node {command.node_id.hex()} to place actor {actor.actor_id.hex()} on")
    check_not_draining(store, command.node_id)
    if actor.leftover is not None:
        raise Refusal(
            Code.ILLEGAL,
            f"actor {actor.actor_id.hex()} can't be placed before its process of incarnation "
            f"{actor.leftover.incarnation} on node {actor.leftover.node_id.hex()} is gone",
        )
    store.put(lifecycle.placed(actor, command.node_id))


def actor_alive(store: Store, command: c.ActorAlive) -> None:
    check_id(command.worker_id, "worker_id")
    node = store.nodes.get(command.node_id)
    if node is None or node.state is NodeState.DEAD:
        raise Refusal(Code.FENCED, f"node {command.node_id.hex()} is not a live member: what it starts does not count")
    if command.worker_id in store.worker_failures:
        raise Refusal(Code.ENDED, f"worker {command.worker_id.hex()} is known to have died")
    actor = _actor(store, command.actor_id, command.incarnation)
    if actor.node_id != command.node_id:
        raise Refusal(Code.ILLEGAL, f"actor {actor.actor_id.hex()} was not placed on node {command.node_id.hex()}")
    if actor.state is ActorState.ALIVE and actor.worker_id == command.worker_id:
        return
    if store.actor_in(command.worker_id) is not None:
        raise Refusal(Code.ILLEGAL, f"worker {command.worker_id.hex()} is another actor already")
    store.put(lifecycle.started(actor, command.worker_id, command.endpoint, command.pid))


def _cleared_leftover(store: Store, command: c.ActorDied | c.ActorLoadFailed | c.ActorMoved) -> bool:
    """Clears the process of an earlier incarnation, if that is what has ended."""
    known = store.actors.get(command.actor_id)
    if known is None or known.leftover is None or known.leftover.incarnation != command.incarnation:
        return False
    failures.clear_leftover(store, known, command.cause)
    return True


def actor_died(store: Store, command: c.ActorDied) -> None:
    if _cleared_leftover(store, command):
        return
    actor = _actor(store, command.actor_id, command.incarnation)
    if actor.state in lifecycle.WAITING:
        raise Refusal(Code.ILLEGAL, f"actor {actor.actor_id.hex()} is {actor.state.name}: it has no life to lose")
    if actor.state is ActorState.PLACING and actor.expected_load == actor.incarnation:
        failures.fail_load(store, actor, command.cause)
    elif command.may_restart:
        failures.fail_actor(store, actor, DeathKind.WORKER_DIED, command.cause, process_gone=True)
    else:
        kind = DeathKind.CREATION_FAILED if actor.state is ActorState.PLACING else DeathKind.EXITED
        failures.end_incarnation(store, actor, kind, command.cause)


def expect_load(store: Store, command: c.ExpectLoad) -> None:
    actor = _actor(store, command.actor_id, command.incarnation)
    if actor.expected_load != actor.incarnation:
        store.put(replace(actor, expected_load=actor.incarnation))


def actor_load_failed(store: Store, command: c.ActorLoadFailed) -> None:
    if not _cleared_leftover(store, command):
        failures.fail_load(store, _actor(store, command.actor_id, command.incarnation), command.cause)


def actor_moved(store: Store, command: c.ActorMoved) -> None:
    if not _cleared_leftover(store, command):
        failures.move_actor(store, _actor(store, command.actor_id, command.incarnation), command.cause)


def actor_unplaced(store: Store, command: c.ActorUnplaced) -> None:
    actor = _actor(store, command.actor_id, command.incarnation)
    if actor.node_id != command.node_id:
        raise Refusal(Code.ILLEGAL, f"actor {actor.actor_id.hex()} was not placed on node {command.node_id.hex()}")
    cause = DeathCauseRecord(node_id=command.node_id.hex(), what="node", reason=command.reason)
    store.put(lifecycle.unplaced(actor, cause))


def actor_out_of_scope(store: Store, command: c.ActorOutOfScope) -> None:
    actor = _known_actor(store, command.actor_id)
    if actor.detached:
        raise Refusal(Code.ILLEGAL, f"actor {actor.actor_id.hex()} is detached: only a kill ends it")
    if command.owner_worker_id is not None and command.owner_worker_id != actor.owner_worker_id:
        raise Refusal(Code.STALE_INCARNATION, f"actor {actor.actor_id.hex()} has another owner by now")
    if actor.state is not ActorState.DEAD:
        cause = DeathCauseRecord(what=actor.class_name, reason=c.OUT_OF_SCOPE)
        failures.end_actor(store, actor, DeathKind.OUT_OF_SCOPE, cause, graceful=True)


def kill_actor(store: Store, command: c.KillActor) -> None:
    actor = _known_actor(store, command.actor_id)
    cause = actor.death(command.reason or "killed by request")
    if command.no_restart:
        failures.end_actor(store, actor, DeathKind.KILLED, cause)
    elif actor.state in lifecycle.ON_NODE:
        failures.fail_actor(store, actor, DeathKind.KILLED, cause, process_gone=False)
    elif actor.parked is Parked.FAILED:
        store.put(lifecycle.restarted(actor, cause))
    elif actor.state in lifecycle.WAITING and actor.leftover is not None and actor.leftover.graceful:
        store.put(replace(actor, leftover=lifecycle.leftover_of(actor, graceful=False)))


def restart_actor(store: Store, command: c.RestartActor) -> Value:
    actor = _known_actor(store, command.actor_id)
    if actor.state is ActorState.DEAD:
        raise Refusal(Code.ENDED, f"actor {actor.actor_id.hex()} has ended ({actor.kind}){because(actor.cause)}")
    if actor.parked is Parked.RESTORING and not command.restored:
        raise Refusal(Code.ILLEGAL, RESTORING)
    if command.restored and actor.parked is not Parked.RESTORING:
        return actor.incarnation
    reason = "restored from a backup" if command.restored else "restarted by request"
    if command.code is not None:
        actor = _with_code(store, actor, command.code)
        reason = "restarted with new code"
    actor = lifecycle.restarted(actor, DeathCauseRecord(what=actor.class_name, reason=reason))
    store.put(actor)
    return actor.incarnation


def _with_code(store: Store, actor: ActorRecord, code: c.NewCode) -> ActorRecord:
    job = store.jobs.get(code.job_id)
    if code.job_id != actor.job_id:
        if not actor.detached:
            raise Refusal(Code.ILLEGAL, "it is not detached, so only the program that created it can replace its code")
        if job is None or job.state is JobState.FINISHED:
            raise Refusal(Code.ENDED, f"job {code.job_id.hex()}, which has the new code, has finished")
        job_keys.inherit(store, actor.job_id, code.job_id)
    if actor.name:
        store.put(KvRecord(HANDLES, actor.actor_id, code.handle))
        job_keys.note(store, code.job_id, kv_key(HANDLES, actor.actor_id))
    return replace(actor, job_id=code.job_id, class_name=code.class_name, creation=code.creation)


def actor_unschedulable(store: Store, command: c.ActorUnschedulable) -> None:
    actor = _known_actor(store, command.actor_id)
    if actor.incarnation != command.incarnation or not lifecycle.waits_for_node(actor):
        raise Refusal(Code.STALE_INCARNATION, "the actor has been placed, or has ended, since that was found")
    cause = DeathCauseRecord(what=actor.class_name, reason=command.missing)
    if isinstance(command, c.ParkUnschedulable):
        store.put(lifecycle.parked(actor, Parked.FAILED, DeathKind.UNSCHEDULABLE, cause))
    else:
        failures.end_actor(store, actor, DeathKind.UNSCHEDULABLE, cause)


# --- checks ---------------------------------------------------------------------------------------------------------


def _known_node(store: Store, node_id: bytes) -> NodeRecord:
    node = store.nodes.get(node_id)
    if node is None:
        raise Refusal(Code.NOT_FOUND, f"no node {node_id.hex()} is known")
    return node


def _check_incarnation(node: NodeRecord, incarnation: int) -> None:
    if incarnation != node.incarnation:
        raise Refusal(
            Code.STALE_INCARNATION, f"node {node.node_id.hex()} is at incarnation {node.incarnation}, not {incarnation}"
        )


def _known_actor(store: Store, actor_id: bytes) -> ActorRecord:
    actor = store.actors.get(actor_id)
    if actor is None:
        raise Refusal(Code.NOT_FOUND, f"no actor {actor_id.hex()} is known (never registered, or dead for long)")
    return actor


def _actor(store: Store, actor_id: bytes, incarnation: int) -> ActorRecord:
    """The live actor at this incarnation."""
    actor = _known_actor(store, actor_id)
    if actor.incarnation != incarnation or actor.state is ActorState.DEAD:
        raise Refusal(
            Code.STALE_INCARNATION,
            f"actor {actor_id.hex()} is {actor.state.name} at incarnation {actor.incarnation}, not {incarnation}",
        )
    return actor


HANDLERS: dict[type, Callable[[Store, Any], Value]] = {
    c.RegisterNode: register_node,
    c.MarkNodeDead: mark_node_dead,
    c.DrainNode: drain_node,
    c.AddJob: add_job,
    c.FinishJob: finish_job,
    c.WorkerDied: worker_died,
    c.OwnerMoved: owner_moved,
    c.ActorUnschedulable: actor_unschedulable,
    c.KvPut: kv_put,
    c.KvDelete: kv_delete,
    c.JobKvPut: job_kv_put,
    c.HoldKey: hold_key,
    c.ReleaseKeys: release_keys,
    c.RegisterActor: register_actor,
    c.RegisterActorWhere: register_actor,
    c.ActorPlacing: actor_placing,
    c.ActorAlive: actor_alive,
    c.ActorDied: actor_died,
    c.ActorUnplaced: actor_unplaced,
    c.ActorMoved: actor_moved,
    c.ActorOutOfScope: actor_out_of_scope,
    c.KillActor: kill_actor,
    c.ActorLoadFailed: actor_load_failed,
    c.ExpectLoad: expect_load,
    c.ParkUnschedulable: actor_unschedulable,
    c.RestartActor: restart_actor,
    c.RegisterRestoredActor: register_actor,
    c.RegisterLateActor: register_actor,
    **GROUP_HANDLERS,
}
"""All commands but ForgetClients, which is about sessions."""
