"""Finds settings that a user has given and that have no effect, and words a warning for each.

Role: checks, for `init` and `ftray start`.

Rule: other programs and Kubernetes set variables with our prefix too. So an unknown one counts only if it resembles a
known one, or has a number or a truth value as settings do.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from ftray.base.config import Config
from ftray.base.wire.text import visible

PREFIX = "FTRAY_"
SETTINGS = {PREFIX + name.upper(): name for name in Config.__struct_fields__}
VARIABLES = frozenset(
    PREFIX + name
    for name in (
        "ADDRESS",
        "API_SERVER_ADDRESS",
        "CHECKPOINT_DIR",
        "DBOS_PYTHON",
        "DEFAULT_ACTOR_LIFETIME",
        "FORCED_ADDRESS",
        "INCLUDE_DASHBOARD",
        "JOB",
        "JOB_SUBMISSION_ID",
        "NODE_ADVERTISE",
        "NODE_HOST",
        "NODE_PORT",
        "PROGRESS",
        "RAY_PYTHON",
        "RUNTIME_ENV_IGNORE_GITIGNORE",
        "SESSION_ROOT",
        "SETUP_HOOKS",
        "SPILL_DIRECTORY",
        "TLS_DIR",
        "TRUST_CHECKPOINTS",
        "TOKEN",
        "TOKEN_FILE",
        "FULL_TRACEBACKS",
        "RELOADS",
    )
)
"""ftray's variables that are not settings."""
_NOT_CHECKED = re.compile(
    r"FTRAY_(CHAOS|PERF|SIM|TEST|SCREENSHOTS|EXPERIMENTAL_NOSET|ACCEL_ENV_VAR)(_.*)?"  # harnesses, and devices
    r"|FTRAY_(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_.*)"  # Kubernetes, for a service named ftray...
)
_LIKE_A_SETTING = r"(?i)[-+]?[\d._]+(e[-+]?\d+)?|true|false|yes|no|on|off"

_DEBUGGER = "`breakpoint()` works in tasks and actors, and `ftray debug` attaches to it"
RAY_VARIABLES = {
    "RAY_BACKEND_LOG_LEVEL": "`ftray logs` shows the nodes' logs",
    "RAY_DEBUG": _DEBUGGER,
    "RAY_DEBUG_POST_MORTEM": _DEBUGGER,
    "RAY_DEFAULT_OBJECT_STORE_MEMORY_PROPORTION": "use init(object_store_memory=...)",
    "RAY_NAMESPACE": "use init(namespace=...)",
    "RAY_OVERRIDE_RESOURCES": "use init(resources=...)",
    "RAY_PROFILING": "`timeline()` has tasks and actor calls without it, and never has a program's own spans",
    "RAY_REDIS_ADDRESS": "heads keep the cluster's state themselves, with `ftray start --heads`",
    "RAY_RUNTIME_ENV": "use init(runtime_env=...)",
    "RAY_RUNTIME_ENV_HOOK": "use init(runtime_env=...)",
    "RAY_RUNTIME_ENV_IGNORE_GITIGNORE": "use FTRAY_RUNTIME_ENV_IGNORE_GITIGNORE",
    "RAY_TASK_MAX_RETRIES": "use FTRAY_TASK_MAX_RETRIES",
    "RAY_TMPDIR": "use FTRAY_SESSION_ROOT",
    "RAY_USE_TLS": "links between machines are encrypted by default, and FTRAY_TLS_DIR names your own certificates",
    "RAY_memory_monitor_refresh_ms": "the memory monitor has its own settings, such as FTRAY_MEMORY_THRESHOLD_PERCENT",
    "RAY_memory_usage_threshold": "use FTRAY_MEMORY_THRESHOLD_PERCENT",
    "RAY_object_spilling_directory": "use FTRAY_SPILL_DIRECTORY",
}
"""Variables of Ray Core -> what to do instead. All of its others that are in lower case are ignored too. Further ones
in upper case are left alone: libraries read many of them."""


def unknown_variables(environ: Mapping[str, str]) -> Iterator[str]:
    """Warnings for misspelt variables, and for those of Ray Core."""
    for name in sorted(environ):
        if name.upper().startswith(PREFIX):
            if name not in SETTINGS and name not in VARIABLES and not _NOT_CHECKED.fullmatch(name):
                yield from _misspelt(name, environ[name])
        elif name in RAY_VARIABLES or (name.startswith("RAY_") and name[4:5].islower()):
            own = "FT" + name.upper()
            advice = RAY_VARIABLES.get(name) or (f"use {own}" if own in SETTINGS else "it configures Ray's processes")
            if own not in environ:
                yield f"{visible(name)} has no effect on ftray: {advice}"


def _misspelt(name: str, value: str) -> Iterator[str]:
    from difflib import get_close_matches

    known = [each.removeprefix(PREFIX) for each in (*SETTINGS, *sorted(VARIABLES))]
    near = get_close_matches(name.upper().removeprefix(PREFIX), known, 1, cutoff=0.7)
    if near or re.fullmatch(_LIKE_A_SETTING, value.strip()):
        hint = f"; did you mean {PREFIX}{near[0]}?" if near else ""
        yield f"{visible(name)} has no effect: ftray has no such variable{hint}"


def unused_ray_address(environ: Mapping[str, str]) -> Iterator[str]:
    """The warning for a program that starts its own node because it has named no address."""
    if environ.get("RAY_ADDRESS", "").strip() not in ("", "local"):
        yield (
            "RAY_ADDRESS has no effect, so this program starts its own node: to join an ftray cluster, set "
            "FTRAY_ADDRESS to the HOST:PORT of a head"
        )


def overruled_settings(cluster: Config, environ: Mapping[str, str], given: Mapping[str, object]) -> Iterator[str]:
    """Warnings for a program or node that joins a cluster with other settings than these. `given` is its
    `_system_config`."""
    wishes: list[tuple[str, str, object]] = [(x, name, environ[x]) for x, name in SETTINGS.items() if x in environ]
    wishes += [(f"_system_config[{name!r}]", name, value) for name, value in given.items()]
    for what, name, value in wishes:
        if name not in Config.__struct_fields__:
            yield f"{what} has no effect: ftray has no such setting"
        elif not _is_number(value, actual := getattr(cluster, name)):
            yield (
                f"{what} has no effect: the cluster's first head has set {name} to {actual}, which applies to every "
                "node that joins"
            )


def _is_number(value: object, number: float) -> bool:
    try:
        return float(value if isinstance(value, int | float) else str(value)) == number
    except ValueError, OverflowError:
        return False
