"""Connects `ftray.init()` in a submitted job's entrypoint to that job.

Role: shell, in drivers. The supervisor describes the job in a file, because a runtime environment can exceed the size
limit of an environment variable. The driver inherits that environment, and records its job id with the submission.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.admin.job_records import Driver
from ftray.gcs.state.commands import JobKvPut, KvPut
from ftray.gcs.state.namespaces import JOB_SUBMISSIONS, JOB_SUPERVISORS
from ftray.runtime_env import decode, merge
from ftray.store.arena import memory_file

if TYPE_CHECKING:
    from ftray.worker.core import Core

JOB_VARIABLE = "FTRAY_JOB"


class JobLink(msgspec.Struct, frozen=True):
    cluster_id: bytes
    supervisor: bytes
    incarnation: int
    driver_key: bytes
    """The prefix that, with a job id, makes the key of a `Driver` record."""
    environment: str
    resources: dict[str, float] = {}
    """What the entrypoint holds."""

    def save(self) -> str:
        """Returns the path of a file that lasts as long as this process."""
        fd = memory_file("ftray-job")
        with open(fd, "wb", closefd=False) as file:
            file.write(msgspec.msgpack.encode(self))
        return f"/proc/{os.getpid()}/fd/{fd}"

    @staticmethod
    def load(cluster_id: bytes) -> JobLink | None:
        """The job of this process, if it runs in that cluster."""
        try:
            with open(os.environ[JOB_VARIABLE], "rb") as file:
                link = msgspec.msgpack.decode(file.read(), type=JobLink)
        except (KeyError, OSError, msgspec.DecodeError):
            return None
        return link if link.cluster_id == cluster_id else None

    @property
    def has_working_dir(self) -> bool:
        return "working_dir" in decode(self.environment)

    def attach(self, core: Core, runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any]:
        """Records the driver. Returns the environment of its tasks: `runtime_env` merged over the job's."""
        from ftray.worker.runtime.waiting import Answer

        job_id = core.runtime.job_id
        stored = Answer()
        driver = Driver(
            time.time_ns() // 1_000_000, job_id, os.getpid(), self.incarnation, core.checkpoints is not None
        )
        with core.runtime.lock:
            core.leases.entrypoint_resources = self.resources
            core.gcs.command(
                KvPut(JOB_SUBMISSIONS, self.driver_key + job_id, msgspec.msgpack.encode(driver)), stored.give
            )
            core.gcs.command(JobKvPut(job_id, JOB_SUPERVISORS, job_id, self.supervisor), lambda result: None)
            core.runtime.flush()
        core.gcs.wait(stored, "registering the job's driver")
        return merge(decode(self.environment), runtime_env or {})
