"""Validates and normalizes the runtime environments of tasks and actors.

Role: pure. `RuntimeEnv` validates fields on construction. `driver/packaging.py` turns local paths into cluster
packages. The result is plain data, sent as JSON (`encode`) and identified by its hash (`key_of`).

Rules:
- A child's fields override its parent's; only `env_vars` are merged, variable by variable. `pip` and `uv` count
  as one field.
- `config` affects only the setup: environments that differ only in it are the same.
- `excludes` applies to packaging and is dropped afterwards.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

from ftray.base.hash_seed import DEFAULT_SEED, SEED_VARIABLE, parse_seed
from ftray.base.ids import content_hash
from ftray.base.requirements import (
    HIDDEN,
    SECRET_NAME,
    TOOLS,
    VARIABLE,
    hide_credentials,
    normal_form,
    sent_files,
    variables_in,
)
from ftray.exceptions import RuntimeEnvSetupError, UsageTypeError, did_you_mean

FIELDS = (
    "env_vars", "working_dir", "py_modules", "pip", "uv", "excludes", "worker_process_setup_hook", "config", "preload",
    "py_executable",
)  # fmt: skip
LATER = frozenset(
    (
        "conda", "container", "image_uri", "java_jars", "nsight", "rocprof_sys", "mpi", "plugins",
    )
)  # fmt: skip
"""Ray's fields that this version does not support, listed for a clear error."""
_ADVICE = {
    **dict.fromkeys(("nsight", "rocprof_sys"), "leave it out, or profile inside the task or actor"),
    "mpi": "run mpirun as a subprocess of the task or actor",
    "java_jars": "run Java as a subprocess of the task or actor",
    "plugins": "prepare workers with worker_process_setup_hook",
}
"""What to do instead of the unsupported fields that do not provide Python's dependencies."""

THREAD_VARIABLES = (
    "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS", "VECLIB_MAXIMUM_THREADS",
    "BLIS_NUM_THREADS",
)  # fmt: skip
"""The variables for thread counts, which numerical libraries read once, on import."""

HOOKS_VARIABLE = "FTRAY_SETUP_HOOKS"
"""Functions, as "module.function" with commas between, that a worker calls before `worker_process_setup_hook`. A job
inherits this variable from its driver; a node does not."""

PROJECT_VARIABLE = "FTRAY_PROJECT"
"""The driver's project (`raylet/runtime_envs/project_description.py`)."""
FILES_OWNER_VARIABLE = "FTRAY_FILES_OWNER"
"""The supervisor of a submitted job, in hex. All drivers of that job share its copy of the uploaded files."""
FOR_NODES = (PROJECT_VARIABLE, FILES_OWNER_VARIABLE)
"""The entries of `env_vars` that ftray adds for nodes to read. Workers do not get them as variables."""

SETUP = "the set-up of its runtime environment"
"""The `DeathCauseRecord.what` of an actor whose environment setup failed. Journals contain its spelling."""

PRELOAD_VARIABLE = "FTRAY_PRELOAD_LIBRARIES"
"""The variable that turns preloading off. With "0" in `env_vars`, the workers of that environment are not preloaded."""

PRELOAD_MAX = 200
"""The most modules that `preload` names, and that a library server is asked for."""
MODULE_NAME_BYTES_MAX = 200
"""The longest name of a module to preload."""

COMMAND_CHARS_MAX = 8_000
"""The longest `py_executable`."""

SETUP_TIMEOUT_S = 600
"""The default of `config["setup_timeout_seconds"]`."""

PACKAGE_URI = re.compile(r"gcs://ftray_pkg_([0-9a-f]{32})\.(zip|whl)")
HOOK_URI = re.compile(r"gcs://ftray_hook_([0-9a-f]{32})")
INSTALLED_FOLDER = re.compile(r"/environments/python-[0-9a-f]{32}-[0-9a-f]{8}(?:/|$)")
"""Matches the paths in a node's installations of `pip` and `uv` fields."""


class RuntimeEnvConfig(dict[str, Any]):
    """Setup options: `setup_timeout_seconds` (600; -1 is unlimited) and `eager_install` (True), which starts
    installing a job's environment at `init` rather than with the first task.

    Ray's `log_files` must be empty: the error of a failed setup has the installer's output.

    Raises TypeError or ValueError.
    """

    def __init__(
        self,
        setup_timeout_seconds: int = SETUP_TIMEOUT_S,
        eager_install: bool = True,
        log_files: Sequence[str] | None = None,
    ) -> None:
        if log_files:
            raise ValueError("ftray has no log_files: the error of a failed setup has the installer's output")
        if isinstance(setup_timeout_seconds, bool) or not isinstance(setup_timeout_seconds, int):
            raise UsageTypeError(f"setup_timeout_seconds must be an integer, not {setup_timeout_seconds!r}")
        if setup_timeout_seconds < 1 and setup_timeout_seconds != -1:
            raise ValueError(
                f"setup_timeout_seconds must be at least 1, or -1 for no limit, not {setup_timeout_seconds}"
            )
        if not isinstance(eager_install, bool):
            raise UsageTypeError(f"eager_install must be a bool, not {eager_install!r}")
        super().__init__(setup_timeout_seconds=setup_timeout_seconds, eager_install=eager_install)

    def to_dict(self) -> dict[str, Any]:
        """The options as a plain dict."""
        return dict(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return RuntimeEnvConfig, (self["setup_timeout_seconds"], self["eager_install"])


class RuntimeEnv(dict[str, Any]):
    """An environment for `init(runtime_env=...)` or the option `runtime_env`; a plain dict also works.

    - `env_vars`: environment variables, a dict of strings; `${NAME}` in a value expands to the node's value.
    - `working_dir`: a folder or a .zip file; tasks start in a copy of it, and can import from it.
    - `py_modules`: packages to import: folders, .py, .zip and .whl files, or imported modules.
    - `pip` or `uv`: packages to install: a list of requirements, the path of a requirements file, or a dict with
      `packages`, `pip_check`, `pip_version` and `pip_install_options` (`uv_check`, `uv_version`,
      `uv_pip_install_options`).
    - `excludes`: `.gitignore` patterns for files to leave out of folders. `!NAME` sends a file that is left out by
      default: one that git ignores, `.env*`, a private key, or a link that leads out of the folder.
    - `worker_process_setup_hook`: a function without arguments, or its name as "module.function", which each worker
      calls before any other user code.
    - `config`: `RuntimeEnvConfig`, or a dict.
    - `preload`: names of installed modules, which nodes import before they fork the workers.
    - `py_executable`: the command that runs Python for the workers, such as `/opt/env/bin/python` or `uv run`.

    Fields that are None are omitted. Raises TypeError for an unknown field or a wrong type, ValueError for a wrong
    value, RuntimeEnvSetupError for a Ray field that this version does not support.
    """

    def __init__(
        self,
        *,
        env_vars: Mapping[str, str] | None = None,
        working_dir: Any = None,
        py_modules: Sequence[Any] | None = None,
        pip: Any = None,
        uv: Any = None,
        excludes: Sequence[str] | None = None,
        worker_process_setup_hook: Any = None,
        config: Mapping[str, Any] | None = None,
        preload: Sequence[str] | None = None,
        py_executable: str | None = None,
        **others: Any,
    ) -> None:
        others.pop("_ray_commit", None)  # Ray's job client adds it to `pip`
        _refuse({name: value for name, value in others.items() if value is not None or name not in LATER})
        if pip is not None and uv is not None:
            raise ValueError("runtime_env cannot have both 'pip' and 'uv': name all packages in one of them")
        given = {
            "env_vars": None if env_vars is None else _variables(env_vars),
            "working_dir": None if working_dir is None else _path("working_dir", working_dir),
            "py_modules": None if py_modules is None else _modules(py_modules),
            "pip": None if pip is None else normal_form("pip", pip),
            "uv": None if uv is None else normal_form("uv", uv),
            "excludes": None if excludes is None else _patterns(excludes),
            "worker_process_setup_hook": _hook(worker_process_setup_hook),
            "config": None if config is None else _config(config),
            "preload": None if preload is None else _preloaded(preload),
            "py_executable": None if py_executable is None else _command(py_executable),
        }
        super().__init__({name: value for name, value in given.items() if value is not None})

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> RuntimeEnv:
        """A validated copy of a user's mapping. Raises like the constructor."""
        if not isinstance(value, Mapping):
            raise UsageTypeError(f"runtime_env must be a dict or a RuntimeEnv, not {hide_credentials(repr(value))}")
        for name in value:
            if not isinstance(name, str):
                raise UsageTypeError(f"runtime_env keys must be strings, not {name!r}")
        return cls(**value)

    @property
    def has_settings(self) -> bool:
        """Whether the environment needs any setup in a worker."""
        return any(self.get(name) for name in FIELDS if name not in ("config", "excludes"))

    @property
    def installer(self) -> str:
        """The field that names packages to install: "pip", "uv", or "" if there is none."""
        return next((tool for tool in TOOLS if tool in self), "")

    @property
    def setup_timeout_s(self) -> float:
        """How long the set-up may take, in seconds."""
        seconds = self.get("config", {}).get("setup_timeout_seconds", SETUP_TIMEOUT_S)
        return float("inf") if seconds == -1 else float(seconds)

    @property
    def uris(self) -> list[str]:
        """The packages that the environment names."""
        named = [*self.get("py_modules", ()), self.get("working_dir", "")]
        named += sent_files(self.get(self.installer, {})).values()
        return [each for each in named if isinstance(each, str) and PACKAGE_URI.fullmatch(each)]

    # Ray's accessors.

    def to_dict(self) -> dict[str, Any]:
        """The fields as a plain dict."""
        return dict(self)

    def serialize(self) -> str:
        """The fields as JSON."""
        return json.dumps(self, sort_keys=True)

    @classmethod
    def deserialize(cls, serialized_runtime_env: str) -> RuntimeEnv:
        """The inverse of `serialize`. Raises like the constructor."""
        return cls.of(json.loads(serialized_runtime_env))

    def env_vars(self) -> dict[str, str]:
        """A copy of the field `env_vars`; empty if it is not set."""
        return dict(self.get("env_vars", {}))

    def has_working_dir(self) -> bool:
        """Whether the field `working_dir` is set."""
        return "working_dir" in self

    def working_dir(self) -> str:
        """The field `working_dir`, or an empty string."""
        return str(self.get("working_dir", ""))

    def py_modules(self) -> list[Any]:
        """A copy of the field `py_modules`; empty if it is not set."""
        return list(self.get("py_modules", ()))

    def py_executable(self) -> str | None:
        """The field `py_executable`, or None."""
        return self.get("py_executable")

    def working_dir_uri(self) -> str | None:
        """The field `working_dir`, or None."""
        return self.get("working_dir")

    def py_modules_uris(self) -> list[Any]:
        """Returns `py_modules`, under another of Ray's names."""
        return self.py_modules()

    def set(self, name: str, value: Any) -> None:
        """Sets a field, or removes it for None. Raises like the constructor."""
        checked = RuntimeEnv.of({**self, name: value})
        self.clear()
        self.update(checked)

    def has_conda(self) -> bool:
        """Always False: ftray has no conda environments."""
        return False

    def has_py_container(self) -> bool:
        """Always False: ftray has no container environments."""
        return False

    def has_pip(self) -> bool:
        """Whether the field `pip` is set."""
        return "pip" in self

    def has_uv(self) -> bool:
        """Whether the field `uv` is set."""
        return "uv" in self

    def pip_config(self) -> dict[str, Any]:
        """The field `pip` as a dict with `packages`; empty if it is not set."""
        return normal_form("pip", self.get("pip", ())) or {}

    def uv_config(self) -> dict[str, Any]:
        """The field `uv` as a dict with `packages`; empty if it is not set."""
        return normal_form("uv", self.get("uv", ())) or {}

    def __reduce__(self) -> tuple[Any, ...]:
        return RuntimeEnv.of, (dict(self),)


# --- merging and encoding ---------------------------------------------------------------------------------------------


def merge(parent: Mapping[str, Any], child: Mapping[str, Any]) -> RuntimeEnv:
    """Merges a child's `runtime_env` over its parent's."""
    replaced = TOOLS if any(tool in child for tool in TOOLS) else ()
    merged = {**{name: value for name, value in parent.items() if name not in replaced}, **child}
    if "env_vars" in parent and "env_vars" in child:
        merged["env_vars"] = {**parent["env_vars"], **child["env_vars"]}
    return RuntimeEnv.of(merged)


def without_hooks(environment: RuntimeEnv) -> RuntimeEnv:
    """The environment as its user wrote it, without `HOOKS_VARIABLE` and `FOR_NODES`."""
    return without_variables(environment, (HOOKS_VARIABLE, *FOR_NODES))


def without_variables(environment: RuntimeEnv, names: Sequence[str]) -> RuntimeEnv:
    """The environment without these entries of `env_vars`."""
    variables = {name: value for name, value in environment.env_vars().items() if name not in names}
    if variables == environment.env_vars():
        return environment
    return RuntimeEnv.of({**environment, "env_vars": variables or None})


def encode(environment: RuntimeEnv) -> str:
    """Encodes a packaged environment as canonical JSON; '' if it needs no setup."""
    if not environment.has_settings:
        return ""
    data = {name: value for name, value in environment.items() if name != "excludes"}
    if data.get("config") == RuntimeEnvConfig():
        del data["config"]
    return json.dumps(data, sort_keys=True, separators=(",", ":"))


def decode(text: str) -> RuntimeEnv:
    """The inverse of `encode`. Raises ValueError or TypeError for invalid input."""
    return RuntimeEnv.of(json.loads(text)) if text else RuntimeEnv()


def has_installer(text: str) -> bool:
    """Whether an encoded environment is valid and has `pip` or `uv` packages, or a project."""
    environment = _decode_or_empty(text)
    return bool(environment.installer) or PROJECT_VARIABLE in environment.env_vars()


def has_preload(text: str) -> bool:
    return bool(_decode_or_empty(text).get("preload"))


def _decode_or_empty(text: str) -> RuntimeEnv:
    try:
        return decode(text)
    except ValueError, TypeError, RuntimeEnvSetupError:
        return RuntimeEnv()


def key_of(environment: RuntimeEnv) -> str:
    """The key of a packaged environment: a hash of its fields except `config`."""
    fields = {name: value for name, value in environment.items() if name != "config"}
    return content_hash(encode(RuntimeEnv.of(fields)).encode()).hex()


def expand(variables: Mapping[str, str], base: Mapping[str, str]) -> dict[str, str]:
    """Replaces each `${NAME}` in the values with its value in `base`, or '' if unset."""
    return {
        name: VARIABLE.sub(lambda match: base.get(match[1], ""), value) if "${" in value else value
        for name, value in variables.items()
    }


def redacted(environment: Mapping[str, Any]) -> dict[str, Any]:
    """A copy to show to people, without the credentials of package indexes. It accepts invalid environments."""
    named = variables_in(json.dumps(environment.get(tool), default=str) for tool in TOOLS)

    def hidden(name: Any, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: hidden(key, each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [hidden("", each) for each in value]
        if not isinstance(value, str):
            return value
        if name in named or (str(name).startswith(("PIP_", "UV_")) and SECRET_NAME.search(name)):
            return HIDDEN
        return hide_credentials(value)

    return {name: hidden(name, value) for name, value in environment.items()}


def for_viewers(environment: Mapping[str, Any]) -> dict[str, Any]:
    """A copy for the holder of a viewer token, with only the packages, the folders and the names of the variables."""
    shown = redacted(environment)
    for name, value in shown.items():
        if name == "env_vars" and isinstance(value, Mapping):
            shown[name] = dict.fromkeys(value, HIDDEN)
        elif name not in ("working_dir", "py_modules", "excludes", "preload", *TOOLS):
            shown[name] = HIDDEN
    return shown


# --- validation -------------------------------------------------------------------------------------------------------


def _refuse(others: Mapping[str, Any]) -> None:
    for name in others:
        if name in LATER:
            advice = _ADVICE.get(name, "install the dependencies on every node instead")
            raise RuntimeEnvSetupError(
                f"runtime_env field {name!r} is not available in this version of ftray: {advice}. "
                f"Supported fields: {', '.join(FIELDS)}"
            )
        hint = did_you_mean(name, FIELDS, ".")
        raise UsageTypeError(f"unknown field {name!r} of runtime_env{hint} Valid fields: {', '.join(FIELDS)}")


def _variables(value: Any) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise UsageTypeError(f"env_vars must be a dict[str, str], not {value!r}")
    for name, text in value.items():
        if not isinstance(name, str) or not isinstance(text, str):
            raise UsageTypeError(
                f"env_vars values must be strings: {name!r} is {text!r}, of type {type(text).__name__}"
                if isinstance(name, str)
                else f"env_vars keys must be strings, not {name!r}"
            )
        if not name or "=" in name or "\0" in name:
            raise ValueError(f"env_vars: {name!r} is not a valid environment variable name")
        if "\0" in text:
            raise ValueError(f"env_vars: the value of {name!r} contains a NUL character")
        try:
            (name + text).encode("utf-8", "surrogateescape")
        except UnicodeEncodeError:
            raise ValueError(f"env_vars: {name!r} is {text!r}, which cannot be encoded for the environment") from None
        if name == SEED_VARIABLE and not VARIABLE.search(text):  # The node checks a value that it expands.
            parse_seed(text, DEFAULT_SEED)
    return dict(value)


def _path(field: str, value: Any) -> str:
    if hasattr(value, "__fspath__"):
        value = value.__fspath__()
    if not isinstance(value, str):
        raise UsageTypeError(f"{field} must be a path as a string, not {value!r}")
    if not value or "\0" in value:
        raise ValueError(f"{field}: {value!r} is not a path; use '.' for the current directory")
    scheme, separator, _ = value.partition("://")
    if separator:
        match = PACKAGE_URI.fullmatch(value)
        if match is None:
            raise RuntimeEnvSetupError(
                f"{field}: packages under {scheme}:// are not available in this version of ftray: give a local folder "
                "or file"
            )
        if field == "working_dir" and match[2] != "zip":
            raise ValueError("working_dir: a wheel cannot be a working directory; put it into py_modules")
    return value


def _command(value: Any) -> str | None:
    import shlex  # Few programs need it.

    if hasattr(value, "__fspath__"):
        value = shlex.quote(str(value.__fspath__()))
    if not isinstance(value, str):
        raise UsageTypeError(f"py_executable must be a command as a string, not {value!r:.200}")
    if len(value) > COMMAND_CHARS_MAX or re.search("[\0\ud800-\udfff]", value):
        raise ValueError(f"py_executable must be text of at most {COMMAND_CHARS_MAX:,} characters")
    try:
        return value if shlex.split(value) else None
    except ValueError as error:
        raise ValueError(f"py_executable: {value!r} cannot be split into words ({error}): check its quotes") from None


def _modules(value: Any) -> list[Any]:
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Sequence):
        raise UsageTypeError(f"py_modules must be a list of paths and modules, not {value!r}")
    return [each if isinstance(each, ModuleType) else _path("py_modules", each) for each in value]


def _patterns(value: Any) -> list[str]:
    if isinstance(value, str | bytes) or not isinstance(value, Sequence):
        raise UsageTypeError(f"excludes must be a list of patterns, not {value!r}")
    for pattern in value:
        if not isinstance(pattern, str):
            raise UsageTypeError(f"excludes must be a list of patterns as strings: {pattern!r} is not one")
    return list(value)


def _preloaded(value: Any) -> list[str]:
    if not isinstance(value, list | tuple) or not all(isinstance(name, str) for name in value):
        raise UsageTypeError(f"preload must be a list of module names, such as ['torch'], not {value!r:.200}")
    if len(value) > PRELOAD_MAX:
        raise ValueError(f"preload names {len(value):,} modules, and the limit is {PRELOAD_MAX}: name their packages")
    for name in value:
        if not is_module_name(name):
            raise ValueError(f"preload: {name!r:.200} is not a module name; write it as in an import statement")
    return list(dict.fromkeys(value))


def is_module_name(name: str) -> bool:
    return len(name) <= MODULE_NAME_BYTES_MAX and name.isascii() and all(map(str.isidentifier, name.split(".")))


def _hook(value: Any) -> Any:
    what = "worker_process_setup_hook"
    if value is None:
        return None
    if isinstance(value, str):
        parts = value.split(".")
        if not HOOK_URI.fullmatch(value) and (len(parts) < 2 or not all(part.isidentifier() for part in parts)):
            raise ValueError(f"{what}: {value!r} does not name a function as 'module.function'")
        return value
    if not callable(value):
        raise UsageTypeError(f"{what} must be a function or 'module.function', not {value!r}")
    if inspect.iscoroutinefunction(value):
        raise UsageTypeError(f"{what} must be a plain function, not a coroutine function: nothing would await it")
    try:
        signature = inspect.signature(value)
    except Exception:  # written in C, or with annotations that can't be evaluated
        return value  # a wrong signature fails when it is called
    try:
        signature.bind()
    except TypeError as error:
        name = getattr(value, "__qualname__", None) or repr(value)
        raise UsageTypeError(f"{what}: {name}{signature} is called without arguments ({error})") from None
    return value


def _config(value: Any) -> RuntimeEnvConfig:
    if not isinstance(value, Mapping):
        raise UsageTypeError(f"config of runtime_env must be a dict or a RuntimeEnvConfig, not {value!r}")
    known = ("setup_timeout_seconds", "eager_install")
    for name in value:
        if name not in (*known, "log_files"):
            hint = did_you_mean(str(name), known, ".")
            raise UsageTypeError(
                f"unknown field {name!r} of runtime_env's config{hint} Valid fields: {', '.join(known)}"
            )
    return RuntimeEnvConfig(**value)
