"""Tells the processes of a restarted job about its earlier starts, and handles the names that those have left.

Role: shell; call the functions without the lock. Each start of a submitted job has a new job id, and the default
namespace of the start before it. So detached actors and placement groups of an earlier start may still have names.

Rule: a program that creates a name in its default namespace gets a new actor or group, as in its first start. It gets
the earlier one only by asking for it.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from ftray.base import system
from ftray.base.ids import content_hash
from ftray.base.wire.ancestry import Series
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import JobKvPut, KillActor, KvDelete, KvPut, RemoveGroup
from ftray.gcs.state.namespaces import CHECKPOINT_SERIES, JOB_RESTARTS, REPEATED_CALLS
from ftray.gcs.state.tables import ActorRecord, Code, GroupRecord
from ftray.owner.shell.gcs_queries import ask_gcs

if TYPE_CHECKING:
    from ftray.features.core import Core

log = logging.getLogger("ftray.worker")

REPLACED = "its job was restarted, and has created another one with its name"


class Restart(msgspec.Struct, frozen=True):
    earlier_jobs: tuple[bytes, ...]
    """The job ids of the drivers of all earlier starts."""
    default_namespace: str = ""
    """The namespace that ftray has kept for this driver; empty if the program has chosen its own."""


class _Process:
    def __init__(self) -> None:
        self.restarts: dict[bytes, Restart | None] = {}
        """By job id."""
        self.warned_actors: set[bytes] = set()


_process = system.process_local(_Process)


def record_restart(core: Core, restart: Restart) -> None:
    """Declares a driver's job a restart, before it submits anything."""
    job_id = core.runtime.job_id
    _process.restarts[job_id] = restart
    command = JobKvPut(job_id, JOB_RESTARTS, job_id, msgspec.msgpack.encode(restart))
    ask_gcs(core, "recording the job's restart", core.gcs.command, command)


def begin_series(core: Core, location: str) -> Series:
    """Continues the series of an unfinished run on a checkpoint directory, or begins one. All starts of a submitted job
    have one series, even if each has another directory."""
    runtime = core.runtime
    if not runtime.endpoint:
        return Series()
    key = content_hash(ascii((location, os.path.basename(sys.argv[0]) if sys.argv else "", sys.argv[1:])).encode())
    if (found := ask_gcs(core, "looking for an unfinished run", core.gcs.read_kv, CHECKPOINT_SERIES, key)) is not None:
        return Series(key, found, is_resumed=True)
    job = core.repetitions.job_identity or runtime.worker_id
    ask_gcs(core, "recording the run", core.gcs.command, KvPut(CHECKPOINT_SERIES, key, job))
    return Series(key, job, core.repetitions.is_job_restarted)


def end_series(core: Core, series: Series) -> None:
    if series.key:
        with suppress(FtrayError):
            ask_gcs(core, "recording the end of the run", core.gcs.command, KvDelete(CHECKPOINT_SERIES, series.key))


def restart_of(core: Core) -> Restart | None:
    """Describes the earlier starts of this process's job; None in a first start. A worker asks the GCS once."""
    job_id = core.runtime.job_id
    if job_id not in _process.restarts and not core.runtime.is_driver:
        stored = ask_gcs(core, "asking whether the job was restarted", core.gcs.read_kv, JOB_RESTARTS, job_id)
        _process.restarts[job_id] = None if stored is None else msgspec.msgpack.decode(stored, type=Restart)
    return _process.restarts.get(job_id)


def free_actor_name(core: Core, namespace: str, name: str) -> None:
    """Ends the actor that an earlier start has left under a name that this start creates."""
    if _free_name(core, "actor", core.gcs.named_actor, namespace, name):
        log.warning(
            "the restarted job creates the actor %r again, so the actor of its earlier start is ended, and its state "
            "is discarded. To continue with that actor, create it with get_if_exists=True",
            name,
        )


def free_group_name(core: Core, namespace: str, name: str) -> None:
    """Removes the placement group that an earlier start has left under a name that this start creates."""
    if _free_name(core, "placement group", core.gcs.named_group, namespace, name):
        log.warning(
            "the restarted job creates the placement group %r again, so the group of its earlier start is removed "
            "with its actors. To continue with that group, look it up with get_placement_group",
            name,
        )


def _free_name(core: Core, kind: str, look_up: Callable[..., None], namespace: str, name: str) -> bool:
    """Ends what an earlier start has left under a name in the kept namespace. Returns whether there was anything."""
    restart = restart_of(core)
    if restart is None or namespace != restart.default_namespace:
        return False
    what = f"replacing {kind} {name!r}"
    record = ask_gcs(core, what, look_up, namespace, name)
    if record is None or not _is_from_earlier_start(core, record):
        return False
    if isinstance(record, ActorRecord):
        ask_gcs(core, what, core.gcs.command, KillActor(record.actor_id, True, REPLACED))
    else:
        ask_gcs(core, what, core.gcs.command, RemoveGroup(record.group_id, REPLACED))
    return True


def warn_if_from_earlier_start(core: Core, actor: ActorRecord) -> None:
    """Warns once in a job that an actor, which is not durable, may get calls twice."""
    if not core.runtime.config.warn_of_repeated_calls or actor.actor_id in _process.warned_actors:
        return
    if not _is_from_earlier_start(core, actor):
        return
    _process.warned_actors.add(actor.actor_id)
    job_id = core.runtime.job_id
    claim = JobKvPut(job_id, REPEATED_CALLS, job_id + actor.actor_id, b"", overwrite=False)
    if ask_gcs(core, f"looking for actor {actor.name!r}", core.gcs.command, claim).code is not Code.EXISTS:
        log.warning(
            "the restarted job has found the actor %r of its earlier start, so calls that the job repeats take effect "
            "twice. If that is wrong, give the actor durable=True, or create it without lifetime='detached'",
            actor.name,
        )


def _is_from_earlier_start(core: Core, record: ActorRecord | GroupRecord) -> bool:
    restart = None if record.job_id == core.runtime.job_id else restart_of(core)
    return restart is not None and record.job_id in restart.earlier_jobs
