"""The registry of all namespaces that ftray uses in the GCS key-value table.

Role: pure data. Each entry gives a namespace's stored name, the form of its keys and values, what deletes them, and
what a restore does with them. The cleanup in `job_keys.py` and the plan in `admin/restore_plan.py` take their rules
from here, and the table in docs/internals/gcs.md is generated from it.

Rules
- A stored name never changes, since journals and backups contain it. A new format gets a new name with a higher number
  at its end.
- Commands and reads take a `Namespace`, and only this module makes one for a real cluster.
- The GCS itself accepts any name, because a journal may contain names that are no longer in use.
- `GcsState.apply` acts on `Lifetime.ACTOR`, and the replay of an old journal must give the same state. So only a new
  command may give another namespace that lifetime.

The classes of values belong to higher layers, so entries name them as text, and a test resolves those names.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, NewType

Namespace = NewType("Namespace", str)
"""The stored name of a namespace."""


class Lifetime(enum.Enum):
    """When a key is deleted."""

    JOB = "with its last job, once that has no live actors"
    ACTOR = "with the actor that its key names, or with that actor's job"
    LAST_USER = "with the last job that is among the package's users"
    EXPLICIT = "only by a delete command"
    NOT_STORED = "never stored: the head computes it for each read"


class Restore(enum.Enum):
    """What the restore of a backup does with a key. A backup contains every stored key but those of tokens."""

    IF_MISSING = "added if the cluster lacks it"
    WITH_JOB = "copied to the new job of restored actors"
    WITH_ACTOR = "added for each restored or kept actor"
    REBUILT = "rebuilt for the new job of restored actors"
    NEVER = "left out"


class Entry(NamedTuple):
    name: Namespace
    key: str
    value: str
    lifetime: Lifetime
    restore: Restore


REGISTRY: dict[str, Entry] = {}
"""All entries, by stored name."""


def _declare(name: str, *, key: str, value: str, lifetime: Lifetime, restore: Restore) -> Namespace:
    assert name not in REGISTRY, f"the namespace {name!r} is declared twice"
    REGISTRY[name] = Entry(Namespace(name), key, value, lifetime, restore)
    return Namespace(name)


# --- the cluster itself -----------------------------------------------------------------------------------------------

CLUSTER = _declare(
    "ftray.cluster",
    key="`id`",
    value="the cluster's id and settings",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
TOKEN_STEPS = _declare(
    "ftray.token-steps.1",
    key="number of a step of the token's rotations, in 8 bytes",
    value="`gcs.token_steps.Step`, or empty once it is outdated",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
DASHBOARDS = _declare(
    "ftray.dashboards",
    key="node id of a head",
    value="`raylet.session.dashboard.DashboardRecord`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
HISTORY = _declare(
    "ftray.history",
    key="stream, time, and a writer and sequence number or a hash",
    value="`gcs.history.storage.Batch`, `gcs.history.costs.Account`, or a list of values of `env_vars`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
HIDDEN_VALUES = _declare(
    "ftray.hidden-values",
    key="`all`",
    value="the list of the values of `env_vars` that nodes hide from viewers",
    lifetime=Lifetime.NOT_STORED,
    restore=Restore.NEVER,
)
# With another cluster's keys, this one would launch machines on that cluster's account, and take over its machines.
AUTOSCALER = _declare(
    "autoscaler",
    key="`spec`, `request`, `origin`, or `launch/` and a launch id",
    value="a version byte, and a struct such as `autoscaler.records.StoredSpec`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
AUTOSCALER_SPEC_KEY = b"spec"
"""The cluster has an autoscaler if this key exists. Most processes check that without importing the autoscaler."""
SNAPSHOT = _declare(
    "ftray.snapshot",
    key="offset in 8 bytes",
    value="a chunk of a snapshot of the whole state",
    lifetime=Lifetime.NOT_STORED,
    restore=Restore.NEVER,
)

# --- jobs and their code ----------------------------------------------------------------------------------------------

JOB_KEYS = _declare(
    "job-keys",
    key="job id, and the table key of an entry that the job needs",
    value="the worker ids that hold the entry; empty if it stays until the job ends",
    lifetime=Lifetime.JOB,
    restore=Restore.REBUILT,
)
JOB_SETTINGS = _declare(
    "ftray.jobs",
    key="job id",
    value="`raylet.cluster.jobs.JobSettings`",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
FUNCTIONS = _declare(
    "functions",
    key="id of a function or class, or that id and the number of a part",
    value="its pickle, or see `owner/shell/rpc/code_parts.py`",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
SHARED_IMPORTS = _declare(
    "ftray.imports.1",
    key="job id, and the hash of a function's or class's name",
    value="`raylet.leasing.preloading.SharedImports`",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
KEPT_GROUPS = _declare(
    "ftray.kept-groups.1",
    key="id of a placement group that has outlived the task that created it",
    value="empty",
    lifetime=Lifetime.JOB,
    restore=Restore.NEVER,
)
PACKAGES = _declare(
    "runtime-env-packages",
    key="digest of a package, or that digest and the number of a chunk",
    value="`raylet.runtime_envs.packages.Manifest`, or the chunk",
    lifetime=Lifetime.LAST_USER,
    restore=Restore.REBUILT,
)
PACKAGE_USERS = _declare(
    "runtime-env-users",
    key="job id, alone or with a package's digest; or an upload's pin",
    value="empty, or `operations.jobs.uploads.Pin`",
    lifetime=Lifetime.JOB,
    restore=Restore.REBUILT,
)
CHECKPOINT_JOBS = _declare(
    "ftray.checkpoints.1",
    key="job id",
    value="`features.checkpoints.requests.Job`",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
CHECKPOINT_SERIES = _declare(
    "ftray.checkpoints.series.1",
    key="hash of a checkpoint directory and a command line whose last run has not finished",
    value="the id of its `base.wire.ancestry.Series`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
CHECKPOINT_ACTORS = _declare(
    "ftray.checkpoints.actors.1",
    key="id of a named actor",
    value="its source in 16 bytes, and the hash of its class and arguments",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)

# --- submitted jobs ---------------------------------------------------------------------------------------------------

JOB_SUBMISSIONS = _declare(
    "job-submissions-v1",
    key="submission id, NUL, and the kind of record",
    value="a record such as `operations.admin.job_records.Submission`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
JOB_LOG_TAILS = _declare(
    "job-log-tails-v1",
    key="actor id of a finished job's supervisor",
    value="`operations.admin.job_records.LogTail`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
JOB_FILES = _declare(
    "job-files-v1",
    key="hexadecimal id of a job or its supervisor, `/`, and that of a node on which the job may have written files",
    value="the node's host name",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
JOB_SUPERVISORS = _declare(
    "job-supervised-v1",
    key="job id of a running driver",
    value="actor id of its supervisor",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
JOB_RESTARTS = _declare(
    "job-restarts-v1",
    key="job id of a restarted driver",
    value="`driver.restarts.Restart`",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)

# --- actors -----------------------------------------------------------------------------------------------------------

HANDLES = _declare(
    "actor-handles",
    key="id of a named actor",
    value="`api.calls.actor_facts.NamedFacts`",
    lifetime=Lifetime.ACTOR,
    restore=Restore.WITH_ACTOR,
)
SOLE_PARENTS = _declare(
    "ftray.parents.1",
    key="id of an actor that a detached durable actor has created, and no other has kept",
    value="id of its creator",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_ACTOR,
)
REPEATED_CALLS = _declare(
    "ftray.repeated-calls.1",
    key="job id, and an actor's id",
    value="empty: the job has been warned of a repeated call",
    lifetime=Lifetime.JOB,
    restore=Restore.WITH_JOB,
)
# Clients get the records of actors without their field `creation`, and read it here if they need it.
CREATIONS = _declare(
    "ftray.creations",
    key="actor id",
    value="`base.wire.values.ActorCreation`",
    lifetime=Lifetime.NOT_STORED,
    restore=Restore.NEVER,
)
# A restored actor keeps its id, so only this key tells checkpoints that it may have lost their tasks' writes.
ACTOR_RESTORES = _declare(
    "ftray.restores.1",
    key="id of a durable actor",
    value="a hash that identifies the last restore of its state",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)
# A restore copies the states themselves, to replicas that it chooses anew.
STATE_REPLICAS = _declare(
    "actor-holders",
    key="id of a durable actor, and its writer's rank",
    value="`gcs.state.replica_records.ReplicaSet`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.NEVER,
)

# --- coordination between nodes and processes -------------------------------------------------------------------------

RECORD_REPLICAS = _declare(
    "ftray.holders.1",
    key="node id, and its incarnation in 8 bytes",
    value="node id of its record replica, or empty",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
CLAIMS = _declare(
    "ftray.claims.1",
    key="id of a dead node, and its incarnation in 8 bytes",
    value="`features.succession.logic.takeover.Claim`",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
LOCKS = _declare(
    "ftray.locks",
    key="name of the lock",
    value="its holder, and a count of renewals",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
GARBAGE_REQUESTS = _declare(
    "ftray.garbage.1",
    key="`space` or `resources`",
    value="empty: the write is the signal",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)

# --- users, and the programs that ship with ftray ---------------------------------------------------------------------

USER_KEYS = _declare(
    "user-keys-1",
    key="length of the user's namespace in 2 bytes, that namespace, and the user's key",
    value="the user's value",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
DEMO_PROBE = _declare(
    "ftray.demo",
    key="`beat`",
    value="the pid of the killed leader",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
CHAOS_PROBE = _declare(
    "ftray.chaos",
    key="`beat`",
    value="the number of the write",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)
CHAOS_REGISTRY = _declare(
    "ftray.chaos.registry",
    key="a key of the workload `registry`",
    value="text",
    lifetime=Lifetime.EXPLICIT,
    restore=Restore.IF_MISSING,
)

ENDING_WITH_ACTOR = tuple(entry.name for entry in REGISTRY.values() if entry.lifetime is Lifetime.ACTOR)
RESTORED_WITH_ACTOR = tuple(entry.name for entry in REGISTRY.values() if entry.restore is Restore.WITH_ACTOR)


def restore_rule(name: str) -> Restore:
    """The rule for a stored name. The keys of an unknown namespace are added if missing, so that no data is lost."""
    entry = REGISTRY.get(name)
    return Restore.IF_MISSING if entry is None else entry.restore
