"""Connects `ftray.init()` in a submitted job's entrypoint to that job.

Role: shell, in drivers. The supervisor describes the job in a file, because a runtime environment can exceed the size
limit of an environment variable. The driver inherits that environment, and records its job id with the submission.

An entrypoint may run several drivers, each of which has its own default namespace. After a restart, a driver gets the
namespace of the earlier one with the same command line; equal command lines are matched by the order of their `init`.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Mapping
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base.requirements import hide_credentials
from ftray.driver.restarts import Restart, record_restart
from ftray.gcs.state.commands import JobKvPut, KvPut
from ftray.gcs.state.namespaces import JOB_SUBMISSIONS, JOB_SUPERVISORS
from ftray.operations.admin.job_records import Driver
from ftray.runtime_env import decode, merge
from ftray.store.arena import memory_file

if TYPE_CHECKING:
    from ftray.features.core import Core

log = logging.getLogger("ftray.checkpoints")

JOB_VARIABLE = "FTRAY_JOB"


def shared_file(content: bytes = b"") -> str:
    """Returns the path of a new file that lasts as long as this process."""
    fd = memory_file("ftray-job")
    with open(fd, "wb", closefd=False) as file:
        file.write(content)
    return f"/proc/{os.getpid()}/fd/{fd}"


class JobLink(msgspec.Struct, frozen=True):
    cluster_id: bytes
    supervisor: bytes
    incarnation: int
    driver_key: bytes
    """The prefix that, with a job id, makes the key of a `Driver` record."""
    environment: str
    resources: dict[str, float] = {}
    """What the entrypoint holds."""
    folder: str = ""
    """The folder in which the entrypoint starts."""
    may_restart: bool = False
    """The job has restarts left."""
    has_other_machines: bool = False
    earlier_jobs: tuple[bytes, ...] = ()
    """The job ids of the drivers of earlier starts."""
    drivers_path: str = ""
    """A file with a line for each driver of this start that has taken an identity."""

    def save(self) -> str:
        """Returns the path of a file that lasts as long as this process."""
        return shared_file(msgspec.msgpack.encode(self))

    @staticmethod
    def load(cluster_id: bytes) -> JobLink | None:
        """The job of this process, if it runs in that cluster."""
        try:
            with open(os.environ[JOB_VARIABLE], "rb") as file:
                link = msgspec.msgpack.decode(file.read(), type=JobLink)
        except KeyError, OSError, msgspec.DecodeError:
            return None
        return link if link.cluster_id == cluster_id else None

    @property
    def has_working_dir(self) -> bool:
        return "working_dir" in decode(self.environment)

    def take_identity(self) -> str:
        """Names a new driver in this process as its predecessor in each earlier start was named. That name is also its
        default namespace. Empty if the job has only one start."""
        if not (self.may_restart or self.earlier_jobs):
            return ""
        words = [word.replace(f"{self.folder}/", "") for word in sys.orig_argv[1:]]  # Each node has its own folder.
        command = blake2b(ascii(words).encode(), digest_size=16).hexdigest().encode() + b"\n"
        with open(self.drivers_path, "a+b", buffering=0) as file:
            file.write(command)  # An append is atomic, so drivers that start together get different numbers.
            number = os.pread(file.fileno(), file.tell(), 0).count(command)
        return blake2b(self.supervisor + command + b"%d" % number, digest_size=16).hexdigest()

    def check_checkpoint_dir(self, location: str, session_dir: str) -> None:
        """Warns of a checkpoint directory that cannot outlive this node."""
        from ftray.features.checkpoints.locations import why_lost

        temporary = (session_dir, self.folder) if self.has_working_dir and self.folder else (session_dir,)
        if why := why_lost(location, temporary, self.may_restart, self.has_other_machines):
            log.warning(
                "checkpoint_dir %r may not outlive the driver's node: %s. A restart of the job would then repeat all "
                "its work. Give an absolute path on a file system that all machines share, or a URL such as s3://...",
                hide_credentials(location),
                why,
            )

    def attach(self, core: Core, runtime_env: Mapping[str, Any] | None, default_namespace: str) -> Mapping[str, Any]:
        """Records the driver. Returns the environment of its tasks: `runtime_env` merged over the job's."""
        from ftray.owner.shell.runtime.waiting import Answer

        job_id = core.runtime.job_id
        stored = Answer()
        driver = Driver(
            time.time_ns() // 1_000_000, job_id, os.getpid(), self.incarnation, core.checkpoints is not None
        )
        with core.runtime.lock:
            core.leases.entrypoint_resources = self.resources
            core.progress_holder.job_may_restart = self.may_restart
            core.gcs.command(
                KvPut(JOB_SUBMISSIONS, self.driver_key + job_id, msgspec.msgpack.encode(driver)), stored.give
            )
            core.gcs.command(JobKvPut(job_id, JOB_SUPERVISORS, job_id, self.supervisor), lambda result: None)
            core.runtime.flush()
        core.gcs.wait(stored, "registering the job's driver")
        if self.earlier_jobs:
            record_restart(core, Restart(self.earlier_jobs, default_namespace))
        return merge(decode(self.environment), runtime_env or {})
