"""Machines as Slurm batch jobs, one job for each node.

Role: shell. `slurm_jobs.py` builds the requests and reads the answers.

Rules
- A job's name holds the cluster id and the launch id. Only jobs of this user with such a name are listed or cancelled.
- An sbatch that timed out may still submit its job, even after the next listing. So each job is a singleton: a second
  one of its name cannot start, and the next listing cancels it.
- One listing serves all calls for `poll_interval_s`, and one command runs at a time, to spare slurmctld.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Sequence

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, Machine, MachineState, ProviderError
from ftray.autoscaler.providers import slurm_jobs
from ftray.autoscaler.providers.slurm_jobs import Job, NodeOptions, Options
from ftray.base.private_files import make_private_folder
from ftray.base.tails import read_tail
from ftray.operations.slurm.commands import NoAnswerError, SlurmError, call, one_line
from ftray.raylet.session.launcher import python_command

__all__ = ["NodeOptions", "Options", "SlurmProvider", "create"]

MAIN_MODULE = "ftray.operations.slurm.launched"
LOG_TAIL_BYTES = 1024


def create(options: Options, access: ClusterAccess) -> SlurmProvider:
    return SlurmProvider(options, access)


class SlurmProvider:
    def __init__(self, options: Options, access: ClusterAccess) -> None:
        self._options = options
        self._access = access
        self._environ = slurm_jobs.clean_environment(os.environ)
        self._log_dir = os.path.abspath(os.path.expanduser(options.log_dir))
        self._lock = threading.Lock()
        self._jobs: dict[str, Job] = {}
        """The jobs of the last listing, and those submitted since, by launch id."""
        self._listed_at: float | None = None
        self._removed: set[str] = set()
        """The ids of terminated jobs, which Slurm lists for some more minutes."""

    def launch(self, launch: Launch) -> None:
        try:
            settings = slurm_jobs.settings_of(self._options, launch.node_type)
            make_private_folder(self._log_dir)
        except msgspec.ValidationError as error:
            raise ProviderError(
                f"invalid Slurm settings of {launch.node_type.name}: {error}", Failure.REJECTED
            ) from None
        except OSError as error:
            raise ProviderError(
                f"cannot create {self._log_dir}: {error.strerror}; set provider.log_dir", Failure.REJECTED
            ) from None
        name = slurm_jobs.job_name(self._access, launch.launch_id)
        python = [settings.python, "-P", "-m", MAIN_MODULE] if settings.python else python_command(MAIN_MODULE)
        directory = os.path.abspath(os.path.expanduser(self._options.working_dir))
        command = slurm_jobs.sbatch_command(name, launch.node_type, settings, self._log_dir, directory)
        script = slurm_jobs.batch_script(python, launch, settings, self._log_dir)
        variables = {"FTRAY_TOKEN": self._access.token}
        if self._access.tls_dir:
            variables["FTRAY_TLS_DIR"] = self._options.tls_dir or self._access.tls_dir
        with self._turn():
            self._refresh()
            if launch.launch_id in self._jobs:
                return
            try:
                job_id = slurm_jobs.submitted_id(self._call(command, script, **variables))
            except ProviderError as error:
                if error.failure is Failure.UNAVAILABLE:
                    self._listed_at = None
                raise
            self._jobs[launch.launch_id] = Job(launch.launch_id, job_id, "PENDING", "None")

    def machines(self) -> list[Machine]:
        with self._turn():
            self._refresh()
            jobs = list(self._jobs.values())
        return [self._machine(job) for job in jobs if not job.is_gone]

    def terminate(self, machine: Machine) -> None:
        with self._turn():
            job = self._jobs.get(machine.launch_id)
            if job is None or job.is_held or job.machine_state is not MachineState.ENDED:
                self._cancel(machine.launch_id)
            self._jobs.pop(machine.launch_id, None)
            self._removed.add(machine.name)

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        if not self._lock.acquire(timeout=self._options.command_timeout_s):
            raise ProviderError("Slurm is slow: earlier commands are still running", Failure.RATE_LIMIT)
        try:
            yield
        finally:
            self._lock.release()

    def _refresh(self) -> None:
        if self._listed_at is not None and time.monotonic() - self._listed_at < self._options.poll_interval_s:
            return
        listed = slurm_jobs.parse_jobs(self._call(slurm_jobs.squeue_command(os.getuid())), self._access)
        self._removed &= {job.job_id for job in listed}
        jobs, duplicates = slurm_jobs.one_for_each_launch(job for job in listed if job.job_id not in self._removed)
        for job in duplicates:
            if job.is_held or job.machine_state is not MachineState.ENDED:
                self._cancel(job.launch_id, job.job_id)
            self._removed.add(job.job_id)
        self._jobs = jobs
        self._listed_at = time.monotonic()

    def _cancel(self, launch_id: str, *job_ids: str) -> None:
        """Selects by name, since job ids are reused."""
        name = slurm_jobs.job_name(self._access, launch_id)
        self._call(["scancel", "--quiet", f"--user={os.getuid()}", f"--name={name}", *job_ids])

    def _call(self, command: Sequence[str], stdin: str = "", **variables: str) -> str:
        try:
            return call(command, {**self._environ, **variables}, self._options.command_timeout_s, stdin)
        except NoAnswerError as error:
            raise ProviderError(f"{error}: check the controller with `scontrol ping`") from None
        except SlurmError as error:
            raise slurm_jobs.error_of(str(error)) from None

    def _machine(self, job: Job) -> Machine:
        reason = job.explanation
        if job.state == "FAILED":
            path = os.path.join(self._log_dir, slurm_jobs.LOG_NAME.replace("%j", job.job_id))
            reason += f"{self._last_line(path)}; see {path}"
        return Machine(
            launch_id=job.launch_id, name=job.job_id, state=job.machine_state, reason=reason, queued=not job.is_held
        )

    def _last_line(self, path: str) -> str:
        line = read_tail(path, LOG_TAIL_BYTES).strip().rpartition("\n")[2]
        return f": {one_line(line.replace(self._access.token, '...'))}" if line else ""
