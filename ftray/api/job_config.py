"""`JobConfig`: a job's settings as one object, for `init(job_config=...)`.

Role: validated user input. Settings that workers need travel as variables of the job's runtime environment, so they
reach every task and actor of the job, on any node, without a request to the GCS.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from ftray.exceptions import UsageTypeError
from ftray.runtime_env import RuntimeEnv, decode

LIFETIME_VARIABLE = "FTRAY_DEFAULT_ACTOR_LIFETIME"


class JobConfig:
    """The settings of a job. The arguments `runtime_env` and `namespace` of `init` take precedence.

    `default_actor_lifetime="detached"` applies to all actors of the job that set no `lifetime`. `code_search_path`
    lists folders that the driver and its workers import from. `metadata` is kept in this object only.

    `ray_namespace` is the job's namespace. Ray's `jvm_options` are refused, because ftray runs no Java.

    Raises TypeError or ValueError, and the errors of `RuntimeEnv`.
    """

    def __init__(
        self,
        jvm_options: Sequence[str] | None = None,
        code_search_path: Sequence[str] | None = None,
        runtime_env: Mapping[str, Any] | None = None,
        _client_job: bool = False,
        metadata: Mapping[str, str] | None = None,
        ray_namespace: str | None = None,
        default_actor_lifetime: str = "non_detached",
        _py_driver_sys_path: Sequence[str] | None = None,
    ) -> None:
        if jvm_options:
            raise ValueError("jvm_options are for Java workers, and ftray runs only Python: leave them out")
        self.jvm_options: list[str] = []
        self.code_search_path = _folders("code_search_path", code_search_path)
        self.driver_sys_path = _folders("_py_driver_sys_path", _py_driver_sys_path)
        if metadata is not None and not isinstance(metadata, Mapping):
            raise UsageTypeError(f"metadata must be a dict of strings, not {metadata!r:.80}")
        self.metadata = dict(metadata or {})
        self.py_logging_config: Any = None
        self.set_ray_namespace(ray_namespace)
        self.set_runtime_env(runtime_env)
        self.set_default_actor_lifetime(default_actor_lifetime)

    @classmethod
    def from_json(cls, job_config_json: Mapping[str, Any]) -> JobConfig:
        """Builds a `JobConfig` from a dict of the constructor's arguments. Other keys are ignored."""
        names = (
            "jvm_options",
            "code_search_path",
            "runtime_env",
            "metadata",
            "ray_namespace",
            "default_actor_lifetime",
        )
        return cls(**{name: job_config_json[name] for name in names if name in job_config_json})

    def set_metadata(self, key: str, value: str) -> None:
        """Sets one entry of `metadata`."""
        self.metadata[key] = value

    def set_py_logging_config(self, logging_config: Any = None) -> None:
        """Sets the logging configuration, as `init(logging_config=...)` does."""
        self.py_logging_config = logging_config

    def set_ray_namespace(self, ray_namespace: str | None) -> None:
        """Sets the namespace, as `init(namespace=...)` does."""
        if ray_namespace is not None and not isinstance(ray_namespace, str):
            raise UsageTypeError(f"ray_namespace must be a string, not {ray_namespace!r:.80}")
        self.ray_namespace = ray_namespace

    def set_runtime_env(self, runtime_env: Mapping[str, Any] | None, validate: bool = False) -> None:
        """Sets the runtime environment, as `init(runtime_env=...)` does. The environment is always validated, whatever
        `validate` is."""
        RuntimeEnv.of({} if runtime_env is None else runtime_env)
        self.runtime_env = dict(runtime_env or {})

    def set_default_actor_lifetime(self, default_actor_lifetime: str) -> None:
        """Sets the `lifetime` of the job's actors that name none."""
        if default_actor_lifetime not in ("detached", "non_detached"):
            raise ValueError(
                f"default_actor_lifetime must be 'detached' or 'non_detached', not {default_actor_lifetime!r:.80}"
            )
        self.default_actor_lifetime = default_actor_lifetime


def _folders(name: str, given: object) -> list[str]:
    if given is not None and not (isinstance(given, list | tuple) and all(isinstance(each, str) for each in given)):
        raise UsageTypeError(f"{name} must be a list of folders, not {given!r:.80}")
    return list(given or ())


def apply(
    config: object, namespace: str | None, runtime_env: Mapping[str, Any] | None
) -> tuple[str | None, Mapping[str, Any] | None]:
    """Extends the import path, and returns the job's namespace and runtime environment. Raises TypeError."""
    if not isinstance(config, JobConfig):
        raise UsageTypeError(f"job_config must be an ftray.job_config.JobConfig, not {config!r:.80}")
    folders = map(os.path.abspath, (*config.code_search_path, *config.driver_sys_path))
    sys.path[:0] = [each for each in folders if each not in sys.path]
    runtime_env = runtime_env or config.runtime_env or None
    if config.default_actor_lifetime == "detached":
        runtime_env = with_variable(runtime_env, LIFETIME_VARIABLE, "detached")
    return config.ray_namespace if namespace is None else namespace, runtime_env


def with_variable(runtime_env: Mapping[str, Any] | None, name: str, value: str) -> RuntimeEnv:
    """A copy of the environment with one more variable. Raises the errors of `RuntimeEnv`."""
    env = RuntimeEnv.of({} if runtime_env is None else runtime_env)
    env["env_vars"] = {**env.env_vars(), name: value}
    return env


def default_lifetime(environment: str) -> str | None:
    """The lifetime of actors that set none, for a creator with this encoded environment."""
    return decode(environment).env_vars().get(LIFETIME_VARIABLE) if LIFETIME_VARIABLE in environment else None
