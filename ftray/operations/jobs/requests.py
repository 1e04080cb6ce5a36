"""Validates a job submission.

Role: pure. Every error is a ValueError whose text tells the client what to change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ftray.base.wire.text import visible
from ftray.exceptions import RuntimeEnvSetupError
from ftray.operations.admin.job_records import JobRequest
from ftray.raylet.scheduling.resources import parse_resources
from ftray.runtime_env import HOOKS_VARIABLE, RuntimeEnv, merge

ID_CHARS_MAX = 256
RESTARTS_MAX = 1_000_000
BYTES_MAX = {
    "entrypoint": 100_000,  # Linux limits one argument to 128 KiB.
    "metadata": 64 << 10,
    "runtime_env": 512 << 10,
    "entrypoint_resources": 16 << 10,
    "entrypoint_label_selector": 16 << 10,
    "submitter_user": 1 << 10,
    "submitter_host": 1 << 10,
}
_ROUTE_SUFFIXES = ("/stop", "/logs", "/logs/tail", "/logs/read")
ALIAS_HOOK = "ftray.compat.install"
"""The setup hook of a job with `as_ray`. Its supervisor calls it, so the entrypoint inherits the alias."""


def parse_request(body: bytes) -> JobRequest:
    """Unknown fields are ignored, since newer clients may send them."""
    try:
        request = msgspec.json.decode(body, type=JobRequest)
        encoded = {name: msgspec.msgpack.encode(getattr(request, name)) for name in BYTES_MAX}
    except (ValueError, OverflowError, RecursionError) as error:
        raise ValueError(f'the body is not a job request such as {{"entrypoint": "python x.py"}}: {error}') from None
    for name, limit in BYTES_MAX.items():
        if len(encoded[name]) > limit:
            raise ValueError(f"{name} has {len(encoded[name]):,} bytes, over the limit of {limit:,}")
    if not request.entrypoint.strip() or "\0" in request.entrypoint:
        raise ValueError("entrypoint must be a shell command: not empty, and without NUL characters")
    if not -1 <= request.max_restarts <= RESTARTS_MAX:
        raise ValueError(f"max_restarts must be from 0 to {RESTARTS_MAX:,}, or -1 for no limit")
    submission_id = request.submission_id or request.job_id or None
    if submission_id is not None:
        _check_id(submission_id)
    resources_of(request)
    return msgspec.structs.replace(
        request,
        submission_id=submission_id,
        job_id=None,
        runtime_env=request.runtime_env or None,
        metadata=request.metadata or None,
    )


def _check_id(text: str) -> None:
    if len(text) > ID_CHARS_MAX:
        raise ValueError(f"submission_id has {len(text):,} characters, over the limit of {ID_CHARS_MAX}")
    if set(text) & set("\0\r\n") or {".", ".."} & set(text.split("/")) or text.endswith(_ROUTE_SUFFIXES):
        raise ValueError(
            f"submission_id '{visible(text)}' cannot be part of a URL: it must have no line break, NUL, or '.' or '..' "
            f"between slashes, and must not end with {', '.join(_ROUTE_SUFFIXES)}"
        )


def resources_of(request: JobRequest) -> dict[str, float]:
    try:
        return parse_resources(
            request.entrypoint_num_cpus,
            request.entrypoint_num_gpus,
            request.entrypoint_memory,
            request.entrypoint_resources,
        )
    except (TypeError, ValueError) as error:
        raise ValueError(f"the entrypoint's resources are not valid: {error}") from None


def environment_of(request: JobRequest, resolve: Callable[[str], str]) -> RuntimeEnv:
    """The job's environment. `resolve` gives the cluster's name for an uploaded package."""
    fields: dict[str, Any] = dict(request.runtime_env or {})
    if isinstance(fields.get("working_dir"), str):
        fields["working_dir"] = resolve(fields["working_dir"])
    if isinstance(fields.get("py_modules"), list):
        fields["py_modules"] = [resolve(each) if isinstance(each, str) else each for each in fields["py_modules"]]
    if isinstance(config := fields.get("config"), dict):  # Ray's client adds `log_files` to every config.
        fields["config"] = {name: value for name, value in config.items() if name != "log_files"}
    try:
        environment = RuntimeEnv.of(fields)
    except (TypeError, ValueError, RecursionError, RuntimeEnvSetupError) as error:
        raise ValueError(f"runtime_env is not valid: {error}") from None
    if not request.as_ray:
        return environment
    hooks = filter(None, (ALIAS_HOOK, environment.env_vars().get(HOOKS_VARIABLE)))
    return merge(environment, {"env_vars": {HOOKS_VARIABLE: ",".join(hooks)}})
