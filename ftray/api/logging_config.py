"""`LoggingConfig`: the level and format of Python's logging in a job's driver and workers.

Role: shell. It reaches the workers as a variable of the job's runtime environment, and a setup hook applies it there.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from ftray.api.job_config import with_variable
from ftray.driver.init_types import warn_ignored
from ftray.exceptions import UsageValueError
from ftray.features.current_core import core_or_none
from ftray.runtime_env import HOOKS_VARIABLE

VARIABLE = "FTRAY_LOGGING_CONFIG"
HOOK = f"{__name__}.configure_worker"
STANDARD = frozenset((*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"))
"""The attributes that every record has. Others come from `extra=`."""


@dataclass
class LoggingConfig:
    """The level and format of Python's logging, for `init(logging_config=...)`. `encoding` is "TEXT" or "JSON". Each
    record shows its time, level, place and message, the ids of its job, node, worker, task and actor, its `extra`, and
    `additional_log_standard_attrs`.

    `log_level` is the lowest level that is logged.

    Raises ValueError.
    """

    encoding: str = "TEXT"
    log_level: str | int = "INFO"
    additional_log_standard_attrs: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.encoding not in ("TEXT", "JSON"):
            raise UsageValueError(f"encoding must be 'TEXT' or 'JSON', not {self.encoding!r:.80}")
        if not isinstance(self.log_level, int) and str(self.log_level) not in logging.getLevelNamesMapping():
            raise UsageValueError(f"log_level must be a level of logging, such as 'INFO', not {self.log_level!r:.80}")
        for name in self.additional_log_standard_attrs:
            if name not in STANDARD:
                raise UsageValueError(
                    f"log records have no attribute {name!r}; they have {', '.join(sorted(STANDARD))}"
                )

    def to_dict(self) -> dict[str, Any]:
        """The constructor's arguments, by name."""
        return asdict(self)

    @classmethod
    def from_dict(cls, d: Mapping[str, Any]) -> LoggingConfig:
        """The inverse of `to_dict`."""
        return cls(**d)


class _Formatter(logging.Formatter):
    def __init__(self, config: LoggingConfig) -> None:
        super().__init__()
        self._config = config

    def format(self, record: logging.LogRecord) -> str:
        record.message = record.getMessage()
        record.asctime = self.formatTime(record)
        more = {name: getattr(record, name, None) for name in self._config.additional_log_standard_attrs}
        more |= _ids() | {name: value for name, value in vars(record).items() if name not in STANDARD}
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self._config.encoding == "JSON":
            usual = {name: getattr(record, name) for name in ("asctime", "levelname", "message", "filename", "lineno")}
            return json.dumps(usual | more | ({"exc_text": trace} if trace else {}), default=str)
        head = f"{record.asctime}\t{record.levelname} {record.filename}:{record.lineno} -- {record.message}"
        return " ".join([head, *(f"{name}={value}" for name, value in more.items())]) + (trace and f"\n{trace}")


def _ids() -> dict[str, str]:
    core = core_or_none()
    if core is None:
        return {}
    runtime = core.runtime
    worker = core.worker_state
    context = runtime.context()
    ids = {
        "job_id": runtime.job_id.hex(),
        "worker_id": runtime.worker_id.hex(),
        "node_id": runtime.node_id.hex(),
        "actor_id": worker.actor_id.hex() if worker is not None else "",
        "task_id": context.task_id.hex(),
        "task_name": context.function_name,
    }
    return {name: value for name, value in ids.items() if value}


def configure(config: LoggingConfig) -> None:
    """Sets up the root logger of this process, replacing an earlier `LoggingConfig`."""
    root = logging.getLogger()
    handler = logging.StreamHandler()
    for former in [each for each in root.handlers if isinstance(each.formatter, _Formatter)]:
        root.removeHandler(former)
    handler.setFormatter(_Formatter(config))
    root.addHandler(handler)
    root.setLevel(config.log_level)
    own = logging.getLogger("ftray")
    own.setLevel(own.level or logging.WARNING)  # Its lower levels are for the log files of nodes.


def configure_worker() -> None:
    """The setup hook."""
    configure(LoggingConfig.from_dict(json.loads(os.environ[VARIABLE])))


def apply(config: object, runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Configures this driver, and returns the job's environment, which configures its workers."""
    if isinstance(config, Mapping) and config.keys() <= {each.name for each in fields(LoggingConfig)}:
        config = LoggingConfig.from_dict(config)
    if not isinstance(config, LoggingConfig):
        warn_ignored(f"logging_config={config!r:.80}", "it must be an ftray.LoggingConfig")
        return runtime_env
    env = with_variable(runtime_env, VARIABLE, json.dumps(config.to_dict()))
    hooks = env.env_vars().get(HOOKS_VARIABLE, os.environ.get(HOOKS_VARIABLE, "")).split(",")
    configure(config)
    return with_variable(env, HOOKS_VARIABLE, ",".join(filter(None, dict.fromkeys([*hooks, HOOK]))))
