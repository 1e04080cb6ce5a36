"""Plans the ordinary GCS commands that restore a backup onto a live cluster.

Role: logic. Each command is tried on a copy of the cluster's state, so later steps see its effects, and a plan that
the GCS would refuse is found before anything changes.

Rules
- Actors and placement groups that are not live in the backup end. Those that are live in both keep running.
- Detached ones that only the backup has are created in a *restore job*, which takes over the functions and packages of
  their original job and is then finished. An actor with `max_restarts=0` is not, unless its state is stored.
- A durable one is created parked. The shell then copies its state, and restarts it. A live one keeps its own state.
- Keys follow the rule of their namespace (`gcs/state/namespaces.py`). None is replaced: the cluster's value is newer.
- Ids follow from the backup, so planning again after any prefix of the commands completes the restore. An actor keeps
  its id. The id of an ended job or group cannot be reused, so those take the first free one of a hash chain.

Rejected: a command that replaces the state (revisions and incarnations would go back under connected clients, live
nodes would be forgotten, and it would be a new journal version).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container
from dataclasses import dataclass, field

import msgspec

from ftray.base.ids import JOB_ID_BYTES, group_among
from ftray.base.wire.values import ActorCreation
from ftray.gcs.state import commands as c
from ftray.gcs.state import replica_records
from ftray.gcs.state.durable_actors import is_durable
from ftray.gcs.state.errors import BackupError
from ftray.gcs.state.namespaces import (
    ACTOR_RESTORES,
    AUTOSCALER,
    AUTOSCALER_SPEC_KEY,
    JOB_KEYS,
    PACKAGE_USERS,
    PACKAGES,
    RESTORED_WITH_ACTOR,
    STATE_REPLICAS,
    Restore,
    restore_rule,
)
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.store import Store
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    GroupRecord,
    GroupState,
    JobRecord,
    JobState,
    KvRecord,
    Parked,
    kv_key,
)

REASON = "it is not in the backup that was restored"
NO_NODE_FITS = {"ftray.restoring": 1.0}


@dataclass
class RestorePlan:
    commands: list[c.AnyCommand] = field(default_factory=list)
    started: list[ActorRecord | GroupRecord] = field(default_factory=list)
    stopped: list[ActorRecord | GroupRecord] = field(default_factory=list)
    kept: list[ActorRecord | GroupRecord] = field(default_factory=list)
    skipped: list[tuple[ActorRecord | GroupRecord, str]] = field(default_factory=list)
    """What the backup has and cannot come back, with the reason."""
    awaiting_state: list[ActorRecord] = field(default_factory=list)
    """The actors that are parked after the commands, until they get the backup's state."""
    keys_added: int = 0
    warnings: list[str] = field(default_factory=list)


def plan_restore(backup: GcsState, cluster: GcsState, states: Container[bytes] = ()) -> RestorePlan:
    """Turns `cluster` into the state after the restore. `states`: the actors whose state the backup has.

    Raises BackupError.
    """
    return _Planner(backup.store, cluster, states).run()


def actors_with_state(store: Store) -> set[bytes]:
    """The durable actors that have saved a state, or wait for one from a backup."""
    held = (each for each in store.kv.values() if each.namespace == STATE_REPLICAS)
    parked = {each.actor_id for each in store.actors.values() if each.parked}
    return parked | {replica_records.actor_of(each.key) for each in held}


def _live_actors(store: Store) -> list[ActorRecord]:
    return [actor for actor in store.actors.values() if actor.state is not ActorState.DEAD]


def _live_groups(store: Store) -> list[GroupRecord]:
    return [group for group in store.placement_groups.values() if group.state is not GroupState.REMOVED]


def _driver_of(job_id: bytes) -> bytes:
    """The driver of a restore job. No process has this id."""
    return hashlib.blake2b(job_id, digest_size=16, person=b"restore driver").digest()


def _is_restore_job(job: JobRecord | None) -> bool:
    return job is not None and job.driver_worker_id == _driver_of(job.job_id)


def _first_id(original: bytes, usable: Callable[[bytes], bool]) -> bytes:
    while not usable(original):
        original = hashlib.blake2b(original, digest_size=len(original), person=b"restored id").digest()
    return original


class _Planner:
    def __init__(self, backup: Store, cluster: GcsState, states: Container[bytes]) -> None:
        self._backup = backup
        self._cluster = cluster
        self._now = cluster.store
        self._states = states
        self._plan = RestorePlan()
        self._jobs: dict[bytes, JobRecord] = {}
        """The backup's job -> its restore job."""
        self._group_ids = {group.group_id: self._group_id(group) for group in _live_groups(backup)}
        self._durable = actors_with_state(backup)

    def run(self) -> RestorePlan:
        durable_now = actors_with_state(self._now)
        self._stop_unknown()
        self._add_shared_keys()
        for group in _live_groups(self._backup):
            self._restore_group(group)
        for actor in _live_actors(self._backup):
            self._restore_actor(actor)
        for job in list(self._now.jobs.values()):
            if job.state is JobState.RUNNING and _is_restore_job(job):
                self._do(c.FinishJob(job.job_id))
        self._plan.warnings += [
            f"stopping the durable actor {each.name or each.class_name!r} deletes its state from the cluster"
            for each in self._plan.stopped
            if isinstance(each, ActorRecord) and each.actor_id in durable_now
        ]
        return self._plan

    def _do(self, command: c.AnyCommand) -> None:
        result = self._cluster.apply(b"", 0, command)
        if not result.ok:
            raise BackupError(f"the backup cannot be restored onto this cluster: {result.message}")
        self._plan.commands.append(command)

    def _group_id(self, group: GroupRecord) -> bytes:
        def usable(group_id: bytes) -> bool:
            known = self._now.placement_groups.get(group_id)
            return known is None or known.state is not GroupState.REMOVED

        return _first_id(group.group_id, usable) if group.detached else group.group_id

    # --- stopping ----------------------------------------------------------------------------------------------------

    def _stop_unknown(self) -> None:
        now = self._now
        known = {actor.actor_id for actor in _live_actors(self._backup)}
        group_ids = set(self._group_ids.values())
        actors = _live_actors(now)
        groups = _live_groups(now)
        # The constructors of restored actors create anew what those actors had owned.
        restored = {x.job_id for x in actors if x.actor_id in known and _is_restore_job(now.jobs.get(x.job_id))}
        for actor in actors:
            if actor.actor_id not in known and (actor.detached or actor.job_id not in restored):
                self._do(c.KillActor(actor.actor_id, True, REASON))
        for group in groups:
            if group.group_id not in group_ids and (group.detached or group.job_id not in restored):
                self._do(c.RemoveGroup(group.group_id, REASON))
        left = {*(actor.actor_id for actor in _live_actors(now)), *(group.group_id for group in _live_groups(now))}
        self._plan.stopped += [actor for actor in actors if actor.actor_id not in left]
        self._plan.stopped += [group for group in groups if group.group_id not in left]

    # --- keys and jobs -----------------------------------------------------------------------------------------------

    def _add_shared_keys(self) -> None:
        """Adds the keys that belong to no job."""
        for key, record in self._backup.kv.items():
            left_out = restore_rule(record.namespace) in (Restore.NEVER, Restore.REBUILT)
            if not left_out and not self._backup.key_uses_of_key(key):
                self._add(record)
        spec = kv_key(AUTOSCALER, AUTOSCALER_SPEC_KEY)
        if spec in self._backup.kv and spec not in self._now.kv:
            self._plan.warnings.append(
                "the backup's cluster had an autoscaler, which is not restored: to start one here, run "
                "`ftray up FILE --address ADDRESS`"
            )

    def _add(self, record: KvRecord) -> None:
        if kv_key(record.namespace, record.key) not in self._now.kv:
            self._do(c.KvPut(record.namespace, record.key, record.value, False))
            self._plan.keys_added += 1

    def _add_for_job(self, job_id: bytes, record: KvRecord) -> None:
        key = kv_key(record.namespace, record.key)
        present = self._now.kv.get(key)
        if present is None or kv_key(JOB_KEYS, job_id + key) not in self._now.kv:
            self._do(c.JobKvPut(job_id, record.namespace, record.key, (present or record).value))
            self._plan.keys_added += present is None

    def _job(self, original_id: bytes) -> JobRecord:
        """The restore job for a job of the backup. The first call starts it."""
        if original_id not in self._jobs:
            jobs = self._now.jobs
            job_id = _first_id(
                original_id, lambda x: x not in jobs or (jobs[x].state is JobState.RUNNING and _is_restore_job(jobs[x]))
            )
            if job_id not in jobs:
                original = self._backup.jobs.get(original_id)  # A detached group may outlive its job's record.
                entrypoint, namespace = (original.entrypoint, original.namespace) if original else ("", "")
                self._do(c.AddJob(job_id, _driver_of(job_id), 0, self._any_node(), entrypoint, namespace))
            self._jobs[original_id] = jobs[job_id]
            if self._backup.job_has_live_actors(original_id):
                self._add_job_keys(original_id, job_id)
        return self._jobs[original_id]

    def _any_node(self) -> bytes:
        live = [node for node in self._now.nodes.values() if self._now.node_alive(node.node_id)]
        if not live:
            raise BackupError("the cluster has no live node: wait until its heads are ready")
        return live[0].node_id

    def _add_job_keys(self, original_id: bytes, job_id: bytes) -> None:
        kv = self._backup.kv
        for use in self._backup.key_uses_of_job(original_id):
            record = kv.get(kv[use].key[JOB_ID_BYTES:])
            if record is not None and restore_rule(record.namespace) is not Restore.WITH_ACTOR:
                key = job_id if record.key == original_id else record.key  # the job's settings
                self._add_for_job(job_id, KvRecord(record.namespace, key, record.value))
        mark = kv_key(PACKAGE_USERS, original_id)
        for digest in sorted(key[len(mark) :] for key in kv if key.startswith(mark)):
            self._add(KvRecord(PACKAGE_USERS, job_id + digest, b""))
            parts = [key for key in kv if key.startswith(kv_key(PACKAGES, digest))] if digest else []
            for key in sorted(parts, reverse=True):  # The manifest comes last: it says that a package is complete.
                self._add(kv[key])

    # --- placement groups and actors ---------------------------------------------------------------------------------

    def _restore_group(self, group: GroupRecord) -> None:
        group_id = self._group_ids[group.group_id]
        if self._has_group(group_id):
            self._plan.kept.append(self._now.placement_groups[group_id])
        elif not group.detached:
            self._plan.skipped.append((group, "it is not detached, and has ended"))
        else:
            if group.name and (namesake := self._now.named_group(group.namespace, group.name)) is not None:
                self._do(c.RemoveGroup(namesake.group_id, REASON))
                self._plan.stopped.append(namesake)
            job = self._job(group.job_id)
            create = c.CreateGroup(
                group_id,
                job.job_id,
                None,
                job.node_id,
                [each.resources for each in group.bundles],
                group.strategy.value,
                group.name,
                group.namespace,
                True,
            )
            if any(where := [each.where for each in group.bundles]):
                create = c.CreateGroupWhere(**msgspec.structs.asdict(create), where=where)
            self._do(create)
            self._plan.started.append(self._now.placement_groups[group_id])

    def _has_group(self, group_id: bytes) -> bool:
        group = self._now.placement_groups.get(group_id)
        return group is not None and group.state is not GroupState.REMOVED

    def _restore_actor(self, actor: ActorRecord) -> None:
        present = self._now.actors.get(actor.actor_id)
        group_id = group_among(actor.resources)
        if present is not None and present.state is not ActorState.DEAD and present.detached == actor.detached:
            self._add_actor_keys(actor, present.job_id)
            self._keep_actor(present)
        elif not actor.detached:
            self._plan.skipped.append((actor, "it is not detached, and has ended"))
        elif actor.actor_id in self._durable and actor.actor_id not in self._states:
            self._plan.skipped.append((actor, "it is durable and has ended, and this backup does not have its state"))
        elif actor.max_restarts == 0 and not is_durable(actor) and actor.namespace != SUBMISSIONS:
            self._plan.skipped.append((actor, "it has ended with its state, and max_restarts is 0: create it again"))
        elif group_id is not None and not self._has_group(self._group_ids.get(group_id, group_id)):
            self._plan.skipped.append((actor, "its placement group is not detached, and has ended"))
        else:
            self._start_actor(actor if group_id is None else _in_group(actor, group_id, self._group_ids[group_id]))

    def _keep_actor(self, present: ActorRecord) -> None:
        if present.parked is Parked.RESTORING and present.actor_id in self._states:  # A restore was interrupted.
            self._plan.awaiting_state.append(present)
            self._plan.started.append(present)
            return
        self._plan.kept.append(present)
        if present.actor_id in self._states:
            self._plan.warnings.append(
                f"the durable actor {present.name or present.class_name!r} keeps its own state: to use that of the "
                "backup, run `ftray kill-actor` and restore again"
            )

    def _start_actor(self, actor: ActorRecord) -> None:
        if actor.name and (namesake := self._now.named_actor(actor.namespace, actor.name)) is not None:
            self._do(c.KillActor(namesake.actor_id, True, REASON))
            self._plan.stopped.append(namesake)
        job = self._job(actor.job_id)
        present = self._now.actors.get(actor.actor_id)
        if present is not None and present.detached:
            # The GCS reuses the id of a dead actor only for another owner. This placeholder never runs.
            self._do(
                c.RegisterActor(
                    actor.actor_id,
                    job.job_id,
                    job.driver_worker_id,
                    job.node_id,
                    actor.class_name,
                    resources=NO_NODE_FITS,
                )
            )
        self._add_actor_keys(actor, job.job_id)
        register = c.RegisterActor(
            actor.actor_id,
            job.job_id,
            None,
            job.node_id,
            actor.class_name,
            actor.name,
            actor.namespace,
            actor.max_restarts,
            True,
            actor.resources,
            actor.creation,
        )
        if actor.actor_id in self._states:
            moment = ascii((self._cluster.cluster_id, self._cluster.revision)).encode()
            self._do(c.KvPut(ACTOR_RESTORES, actor.actor_id, hashlib.blake2b(moment, digest_size=8).digest()))
            register = c.RegisterRestoredActor(**msgspec.structs.asdict(register), where=actor.where)
        elif actor.where is not None:
            register = c.RegisterActorWhere(**msgspec.structs.asdict(register), where=actor.where)
        self._do(register)
        self._plan.started.append(self._now.actors[actor.actor_id])
        if actor.actor_id in self._states:
            self._plan.awaiting_state.append(self._now.actors[actor.actor_id])

    def _add_actor_keys(self, actor: ActorRecord, job_id: bytes) -> None:
        for namespace in RESTORED_WITH_ACTOR:
            if (record := self._backup.kv.get(kv_key(namespace, actor.actor_id))) is not None:
                self._add_for_job(job_id, record)


def _in_group(actor: ActorRecord, old_id: bytes, new_id: bytes) -> ActorRecord:
    """The actor, in the placement group that has replaced its own."""
    if old_id == new_id:
        return actor
    creation = msgspec.msgpack.decode(actor.creation, type=ActorCreation)
    creation.place = creation.place.replace(old_id, new_id)
    resources = {name.replace(old_id.hex(), new_id.hex()): amount for name, amount in actor.resources.items()}
    return msgspec.structs.replace(actor, resources=resources, creation=msgspec.msgpack.encode(creation))
