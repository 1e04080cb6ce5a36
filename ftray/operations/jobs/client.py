"""`JobSubmissionClient`: Ray's job client, for the dashboards of one cluster.

Role: shell. The client chooses the submission id, so a submission that is repeated at another head starts one job.
"""

from __future__ import annotations

import getpass
import json
import os
import secrets
import socket
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

import msgspec

from ftray.base.config import Config
from ftray.base.ids import content_hash
from ftray.base.pickled_names import stable_name
from ftray.base.wire.text import shown
from ftray.gcs.state.submissions import check_grace
from ftray.operations.admin.dashboard_client import REPLY_TIMEOUT_S, Transport, log, refused
from ftray.operations.admin.dashboard_client import JobRequestError as JobRequestError
from ftray.operations.admin.dashboard_servers import find_servers
from ftray.operations.jobs.details import JobDetails, JobStatus
from ftray.operations.jobs.fetching import fetch_files
from ftray.runtime_env import RuntimeEnv

FOLLOW_WAIT_S = 2
"""The length of a long poll. It also bounds how long a cancelled `tail_job_logs` keeps its thread."""
FOLLOW_TIMEOUT_S = 8.0
"""How long a head may be silent before a client that follows a job turns to another head."""
UPLOAD_BYTES_PER_S = 1 << 20
"""The least rate at which a head is expected to replicate a package."""


@stable_name
class JobSubmissionClient:
    """Submits and manages jobs.

    `address` is a dashboard's URL (`http://host:8265`), several with commas, or anything that `ftray.init` takes. The
    default is FTRAY_API_SERVER_ADDRESS, this program's session, FTRAY_ADDRESS, or the newest session on this machine.
    The token comes from an `Authorization` entry in `headers`, from FTRAY_TOKEN, or from a node on this machine.
    `metadata` is added to that of every job. `verify` is False, or the path of certificates, for `https`.

    The constructor and all methods raise ClusterNotFoundError (a ConnectionError) if no head responds,
    AuthenticationError, and JobRequestError (a RuntimeError) if the job does not exist or the request is refused.
    Methods take a submission id, or the job id of its driver.

    `cookies` are sent with each request. `session_root` replaces FTRAY_SESSION_ROOT. `create_cluster_if_needed` is
    accepted for Ray's programs, and changes nothing.
    """

    def __init__(
        self,
        address: str | None = None,
        create_cluster_if_needed: bool = False,
        cookies: dict[str, Any] | None = None,
        metadata: dict[str, Any] | None = None,
        headers: dict[str, Any] | None = None,
        verify: str | bool = True,
        *,
        session_root: str | None = None,
    ) -> None:
        _check_type("address", address, str, "a string")
        _check_type("create_cluster_if_needed", create_cluster_if_needed, bool, "a bool")
        _check_type("verify", verify, (str, bool), "a str or bool")
        for name, value in (("cookies", cookies), ("metadata", metadata), ("headers", headers)):
            _check_type(name, value, dict, "a dict")
        self._metadata = dict(metadata or {})
        has_token = any(name.lower() == "authorization" for name in headers or ())
        servers = find_servers(address, session_root, has_token)
        self.transport = Transport(servers, headers or {}, cookies or {}, verify)
        if self.transport.no_leader:
            log.warning("the cluster has no leader now: %s", self.transport.no_leader)

    def get_address(self) -> str:
        """The URL of the dashboard in use."""
        return self.transport.url

    def get_version(self) -> str:
        """The version of the Jobs API."""
        return self.transport.version

    def submit_job(
        self,
        *,
        entrypoint: str,
        job_id: str | None = None,
        runtime_env: Mapping[str, Any] | None = None,
        metadata: Mapping[str, str] | None = None,
        submission_id: str | None = None,
        entrypoint_num_cpus: float | None = None,
        entrypoint_num_gpus: float | None = None,
        entrypoint_memory: int | None = None,
        entrypoint_resources: Mapping[str, float] | None = None,
        entrypoint_label_selector: Mapping[str, str] | None = None,
        max_restarts: int = 0,
        as_ray: bool = False,
    ) -> str:
        """Starts the shell command `entrypoint` on the cluster, and returns the submission id.

        Local paths in `runtime_env` are uploaded. The `entrypoint_*` resources are reserved for the command itself.
        If its machine dies, it starts again up to `max_restarts` times (-1 means unlimited). Repeating a submission
        with the same `submission_id` and arguments starts nothing. `job_id` is Ray's former name for `submission_id`.
        With `as_ray`, `import ray` gives ftray in the job's processes, as under `ftray run`.

        `entrypoint_num_cpus`, `entrypoint_num_gpus`, `entrypoint_memory`, `entrypoint_resources` and
        `entrypoint_label_selector` take the same values as a task's options. `metadata` has strings to keep with the
        job.

        Raises TypeError, ValueError or RuntimeEnvSetupError for arguments that are found invalid here.
        """
        _check_type("entrypoint", entrypoint, str, "a string")
        _check_type("submission_id", submission_id or job_id, str, "a string")
        _check_type("metadata", metadata, Mapping, "a dict")
        _check_type("entrypoint_resources", entrypoint_resources, Mapping, "a dict")
        _check_type("max_restarts", max_restarts, int, "an integer")
        _check_type("as_ray", as_ray, bool, "a bool")
        amounts = {
            "entrypoint_num_cpus": entrypoint_num_cpus,
            "entrypoint_num_gpus": entrypoint_num_gpus,
            "entrypoint_memory": entrypoint_memory,
        }
        for name, amount in amounts.items():
            _check_type(name, amount, (int, float), "a number")
        metadata = {**(metadata or {}), **self._metadata}
        if not all(isinstance(each, str) for pair in metadata.items() for each in pair):
            raise TypeError(f"metadata keys and values must be strings: {metadata!r}")
        request = {
            "entrypoint": entrypoint,
            "submission_id": submission_id or job_id or f"ftraysubmit_{secrets.token_hex(8)}",
            "runtime_env": self._packed({} if runtime_env is None else runtime_env),
            "metadata": metadata,
            "entrypoint_resources": entrypoint_resources,
            "entrypoint_label_selector": entrypoint_label_selector,
            "max_restarts": max_restarts or 0,
            "as_ray": bool(as_ray),
            "submitter_user": _user(),
            "submitter_host": shown(socket.gethostname()),
            **amounts,
        }
        reply = self.transport.json("POST", "/api/jobs/", content=json.dumps(request, default=dict))
        return str(reply["submission_id"])

    def _packed(self, runtime_env: Mapping[str, Any]) -> RuntimeEnv:
        env = RuntimeEnv.of(runtime_env)
        if not isinstance(env.get("worker_process_setup_hook", ""), str):
            raise ValueError("a job's worker_process_setup_hook must be a name such as 'module.function'")
        if env.keys() <= {"env_vars", "config"}:
            return env
        from ftray.driver.packaging import pack_files, read_requirements  # Slow to import.

        return pack_files(_Uploader(self.transport), read_requirements(env))

    def get_job_info(self, job_id: str) -> JobDetails:
        """The job's status, times and exit code, and what was submitted."""
        return msgspec.convert(self.transport.json("GET", _path(job_id)), JobDetails)

    def get_job_status(self, job_id: str) -> JobStatus:
        """The job's current status."""
        return self.get_job_info(job_id).status

    def list_jobs(self) -> list[JobDetails]:
        """The submitted jobs, oldest first, and then the drivers that were not submitted."""
        return msgspec.convert(self.transport.json("GET", "/api/jobs/"), list[JobDetails])

    def stop_job(self, job_id: str, *, grace_s: float | None = None) -> bool:
        """Requests a stop: SIGTERM, and SIGKILL `grace_s` seconds later. Does not wait. False if the job has already
        finished.

        The default is the cluster's `job_stop_grace_ms`, 3 s. Raises ValueError for a time outside 0 to 86,400.
        """
        body = None if grace_s is None else {"grace_s": check_grace(grace_s)}
        return bool(self.transport.json("POST", _path(job_id) + "/stop", json=body)["stopped"])

    def delete_job(self, job_id: str) -> bool:
        """Deletes a finished job, its logs and its files."""
        return bool(self.transport.json("DELETE", _path(job_id))["deleted"])

    def fetch_job_files(
        self, job_id: str, destination: str | os.PathLike[str], paths: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Downloads the files that the job has created or changed in its working directory, from all nodes, into the
        folder `destination`. `paths` selects files and folders; the default is all. Existing files are replaced.

        Returns a dict with `destination`, the `files` that were saved (`path`, `size_bytes` and `node_id`), and an
        empty list of `problems`. If any file is missing, it saves the others and raises JobRequestError, whose
        attribute `fetched` is that dict with a sentence for each problem. Raises ValueError for a path outside the
        job's folder.
        """
        _check_type("job_id", job_id, str, "a string")
        _check_type("paths", paths, (list, tuple), "a list")
        return fetch_files(self.transport, job_id, os.fspath(destination), [os.fspath(path) for path in paths])

    def get_job_logs(self, job_id: str) -> str:
        """The entrypoint's stdout and stderr so far, including what its tasks and actors printed."""
        return str(self.transport.json("GET", _path(job_id) + "/logs")["logs"])

    def follow_job_logs(self, job_id: str) -> Iterator[str]:
        """Yields the output from its start until the job has finished. It continues if a head or the driver dies."""
        cursor = ""
        done = False
        while not done:
            text, cursor, done = self._read_logs(job_id, cursor)
            if text:
                yield text

    async def tail_job_logs(self, job_id: str) -> AsyncIterator[str]:
        """`follow_job_logs` for asyncio and trio."""
        from anyio import to_thread

        cursor = ""
        done = False
        while not done:
            text, cursor, done = await to_thread.run_sync(self._read_logs, job_id, cursor, abandon_on_cancel=True)
            if text:
                yield text

    def _read_logs(self, job_id: str, cursor: str) -> tuple[str, str, bool]:
        query = {"cursor": cursor, "wait": FOLLOW_WAIT_S}
        reply = self.transport.json("GET", _path(job_id) + "/logs/read", params=query, timeout_s=FOLLOW_TIMEOUT_S)
        return reply["text"], reply["cursor"], reply["done"]


class _Uploader:
    """A `PackageStore` behind the Jobs API."""

    session = b""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        absent = transport.request("GET", f"/api/packages/gcs/ftray_pkg_{'0' * 32}.zip", allowed=404)
        self.bytes_max: int = absent.json().get("bytes_max", Config().package_bytes_max)

    def upload(self, field: str, full: str, data: bytes, suffix: str) -> str:
        name = f"ftray_pkg_{content_hash(data).hex()}.{suffix}"
        path = f"/api/packages/gcs/{name}"
        if self._transport.request("GET", path, allowed=404).status_code == 404:
            self._transport.request(
                "PUT", path, content=data, timeout_s=REPLY_TIMEOUT_S + len(data) / UPLOAD_BYTES_PER_S
            )
        return f"gcs://{name}"


def _user() -> str | None:
    try:
        return shown(getpass.getuser())
    except ImportError, KeyError, OSError:  # A container may run under an id that has no name.
        return None


def _path(job_id: str) -> str:
    if not isinstance(job_id, str):
        raise TypeError(f"job_id must be a string, not {job_id!r}")
    if job_id in ("", ".", ".."):
        raise refused(404, f"job {job_id!r} does not exist")
    return f"/api/jobs/{quote(job_id, safe='', errors='replace')}"


def _check_type(name: str, value: Any, kind: type | tuple[type, ...], what: str) -> None:
    if value is not None and not isinstance(value, kind):
        raise TypeError(f"{name} must be {what}, not {value!r}")
