"""Checks the names and types of the arguments of `init` before anything starts.

Role: checks. It imports almost nothing, because node startup waits for it. `init_arguments.py` checks the values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ftray.wire.text import is_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

WITHOUT_EFFECT = frozenset(("configure_logging", "logging_format", "logging_config"))
"""Options of Ray's `init` that are accepted and ignored."""


def check_names(others: Mapping[str, Any], init: Callable[..., Any]) -> None:
    """Raises TypeError for options that `init` does not have."""
    unknown = sorted(set(others) - WITHOUT_EFFECT)
    if unknown:
        import inspect
        from difflib import get_close_matches

        known = [name for name in inspect.signature(init).parameters if name != "others"]
        near = get_close_matches(unknown[0], known, 1)
        hint = f"; did you mean {near[0]!r}?" if near else ""
        raise TypeError(f"ftray.init() has no option {unknown[0]!r}{hint}")


def checkpoint_location(directory: object, environ: Mapping[str, str]) -> str:
    """The checkpoint directory as a string; empty for none. Raises TypeError or ValueError."""
    if directory is None:
        directory = environ.get("FTRAY_CHECKPOINT_DIR", "")
    elif hasattr(directory, "__fspath__"):
        directory = directory.__fspath__()
    if not isinstance(directory, str):
        raise TypeError(f"checkpoint_dir must be a path or a URL, not {directory!r}")
    if "\0" in directory or not is_text(directory):
        raise ValueError(f"checkpoint_dir must be valid UTF-8 text without NUL characters, not {directory!r}")
    return directory


def check_types(
    address: object, namespace: object, logging_level: object, system_config: object, flags: Mapping[str, object]
) -> None:
    """Raises TypeError, or ValueError for an unknown logging level name."""
    if address is not None and not isinstance(address, str):
        raise TypeError(f"address must be a string, not {address!r}")
    if namespace is not None and not isinstance(namespace, str):
        raise TypeError(f"namespace must be a string, not {namespace!r}")
    if namespace and not is_text(namespace):
        raise ValueError(f"namespace must be valid UTF-8 text, not {namespace!r}")
    if logging_level is not None:
        if isinstance(logging_level, bool) or not isinstance(logging_level, int | str):
            raise TypeError(f"logging_level must be a level of logging, such as 'INFO', not {logging_level!r}")
        import logging

        logging.Handler(logging_level)
    if system_config is not None and not isinstance(system_config, Mapping):
        raise TypeError(f"_system_config must be a dict of settings, not {system_config!r}")
    for name, value in flags.items():
        if isinstance(value, str | bytes) or value not in (False, True, None):
            raise TypeError(f"{name} must be True or False, not {value!r}")


def dashboard_fields(include: object, host: object, port: object) -> dict[str, Any]:
    """The fields of a new node's specification for its dashboard. Raises TypeError or ValueError."""
    if not include:
        return {}
    if host is not None and not (isinstance(host, str) and host.strip() and is_text(host)):
        raise TypeError(f"dashboard_host must be an address such as '127.0.0.1', not {host!r}")
    if port is not None and (isinstance(port, bool) or not isinstance(port, int)):
        raise TypeError(f"dashboard_port must be a port number, not {port!r}")
    if port is not None and not 0 <= port < 65536:
        raise ValueError(f"dashboard_port must be from 0 to 65535, not {port}")
    return {"include_dashboard": True, "dashboard_port": port, **({"dashboard_host": host} if host else {})}


def set_level(logging_level: int | str) -> None:
    """Sets the level of this process's "ftray" logger."""
    import logging

    logging.getLogger("ftray").setLevel(logging_level)


def check_trace(trace: object, local_mode: object) -> None:
    """Raises TypeError, or ValueError if tracing is combined with local mode."""
    if not isinstance(trace, bool | str):
        raise TypeError(f"trace must be True, or the name of a folder, not {trace!r}")
    if trace and local_mode:
        raise ValueError("trace=True shows what nodes and workers do, and with local_mode=True there are none")
