"""Runs a user's script or module as `python` would, after preparing its process for the harness.

Role: shell, in the program's process; `run_worker_hooks` runs in its workers.
"""

from __future__ import annotations

import logging
import os
import runpy
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ftray.chaos import harness_errors
from ftray.chaos.evidence.restarting import continue_job
from ftray.chaos.harness_errors import guarded
from ftray.chaos.verdicts.facts import Fact
from ftray.chaos.verdicts.observation import NOTICE

CODE = f"__import__('importlib').import_module({__name__!r}).launch()"
WORKER_HOOKS_VARIABLE = "FTRAY_CHAOS_WORKER_HOOKS"

HooksByNode = dict[str, list[tuple[str, str]]]


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """The launcher's first argument. The others are the program and its arguments."""

    module: bool = False
    hooks: list[tuple[str, str]] = []
    """The hooks of the driver's node. Without them the driver could reach workers that are cut off."""
    worker_hooks: HooksByNode = {}
    """The workers' hooks, by node id, for nodes that were started without hooks. The job's environment takes them to
    its workers."""
    watched: str = ""
    """The directory of `triggers.py`."""
    printed: dict[int, str] = {}
    """Files for the stdout (1) and stderr (2) of tasks and actors, whose lines could otherwise split the driver's."""
    asked: str = ""
    """A file for the arguments of `init`, as a `NodeWish`. The program ends there."""
    killed_sessions: list[Fact] = []
    """The sessions of the killed driver whose job this one continues."""


class NodeWish(msgspec.Struct, frozen=True):
    """The node and the settings that a program's `init` asks for."""

    node: dict[str, Any] = {}
    config: dict[str, Any] = {}


def _end_at_init(path: str) -> None:
    from ftray.api import lifecycle
    from ftray.driver.init_arguments import check_new_node

    def tell(new_node: Mapping[str, Any], others: Mapping[str, Any]) -> bool:
        check_new_node(new_node)
        node = {name: value for name, value in new_node.items() if value is not None}
        wish = NodeWish(node, dict(others["_system_config"] or {}))
        with open(path, "wb") as file:
            file.write(msgspec.json.encode(wish, enc_hook=lambda x: dict(x) if isinstance(x, Mapping) else float(x)))
        raise SystemExit(0)

    lifecycle.before_init.append(tell)


def _divert_prints(paths: Mapping[int, str]) -> None:
    from ftray.driver import output

    write = output.write

    def diverted(lines: Iterable[Any], *more: Any) -> None:
        lines = [line for line in lines if line.worker]  # The others are ftray's display of the progress.
        for stream, path in paths.items():
            with open(path, "a", encoding="utf-8", errors="backslashreplace") as file:
                file.writelines(f"({line.name} pid=0) {line.text}\n" for line in lines if line.stream == stream)
        write([line for line in lines if abs(line.stream) not in paths], *more)

    output.write = guarded(diverted)


class _Notices(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return "\n".join(NOTICE + line for line in super().format(record).splitlines())


def _mark_notices() -> None:
    """Keeps ftray's own messages, which tell of each fault, apart from the program's log."""
    handler = logging.StreamHandler()
    logger = logging.getLogger("ftray")
    handler.setFormatter(_Notices())
    logger.addHandler(handler)
    logger.propagate = False


def _pass_to_workers(hooks: HooksByNode) -> None:
    from ftray.api import lifecycle
    from ftray.features.current_core import core_or_none
    from ftray.runtime_env import HOOKS_VARIABLE, decode, encode, merge

    def extend_job() -> None:
        if (core := core_or_none()) is not None:
            variables = {WORKER_HOOKS_VARIABLE: msgspec.json.encode(hooks).decode()}
            variables[harness_errors.VARIABLE] = os.environ[harness_errors.VARIABLE]
            core.runtime.environment = encode(merge(decode(core.runtime.environment), {"env_vars": variables}))

    names = os.environ.get(HOOKS_VARIABLE), f"{__name__}.{run_worker_hooks.__name__}"
    os.environ[HOOKS_VARIABLE] = ",".join(filter(None, names))
    lifecycle.after_init.append(guarded(extend_job))


@guarded
def run_worker_hooks() -> None:
    """The setup hook of the job's workers. Those on other nodes are not watched."""
    from ftray.api.context import get_runtime_context
    from ftray.raylet.session.spec import run_hooks

    hooks = msgspec.json.decode(os.environ.get(WORKER_HOOKS_VARIABLE, "{}"), type=HooksByNode)
    run_hooks(hooks.get(get_runtime_context().get_node_id(), ()))


def _prepare() -> Launch:
    from ftray.chaos.scripts.triggers import watch_process
    from ftray.raylet.session.spec import run_hooks

    spec = msgspec.json.decode(sys.argv[1], type=Launch)
    run_hooks(spec.hooks)
    if spec.worker_hooks:
        _pass_to_workers(spec.worker_hooks)
    if spec.watched:
        watch_process(spec.watched).watch_sleeps()
    _divert_prints(spec.printed)
    _mark_notices()
    continue_job(spec.killed_sessions)
    if spec.asked:
        _end_at_init(spec.asked)
    return spec


def launch() -> None:
    """The main function of the process."""
    try:
        spec = _prepare()
    except Exception as error:
        harness_errors.report("the program's launcher", error)
        raise
    del sys.argv[:2]
    path = sys.argv[0]
    if sys.path[0] == "":
        sys.path[0] = os.getcwd() if spec.module else os.path.dirname(path)
    if spec.module:
        runpy.run_module(path, run_name="__main__", alter_sys=True)
        return
    names = vars(sys.modules["__main__"])
    names["__file__"] = path
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, names)
