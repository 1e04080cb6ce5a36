"""Sets up a worker for its job before user code runs: paths, directory, thread counts and runtime environment.

Role: shell, in workers. Quick steps run in the loop when `WorkerAssigned` arrives. The runtime environment is applied
in the main thread, because its hook is user code, and confirmed by `EnvironmentReady`. The raylet sends no task or
actor before that.

Rules: variables are set before any user import, so libraries that read them at import see them. A failed step ends the
setup and is named in the error. The worker is then unusable and waits to be terminated.

Rejected: applying it in the loop's thread (a blocking hook would block the worker's links; only the main thread can set
signal handlers).
"""

from __future__ import annotations

import importlib
import json
import logging
import os
import sys
import time
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.ids import driver_prefix
from ftray.runtime_env import HOOK_URI, THREAD_VARIABLES, decode, expand
from ftray.serialization.errors import remote_traceback
from ftray.wire.messages import EnvironmentReady, WorkerAssigned
from ftray.wire.paths import received
from ftray.worker.execution.gpus import show_gpus
from ftray.worker.rpc.import_paths import enter
from ftray.worker.runtime.context import TaskContext

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

log = logging.getLogger("ftray.worker")


def enter_job(executor: Executor, message: WorkerAssigned) -> None:
    """Assigns the worker to a job. From the loop, under the core's lock."""
    core = executor.core
    core.runtime.job_id = message.job_id
    core.runtime.namespace = message.namespace
    # Ids created outside tasks (by a hook or a user thread) must be unique to this process.
    core.runtime.root_context = TaskContext(driver_prefix(message.job_id, core.runtime.worker_id), b"")
    threads = str(max(1, int(message.num_cpus)))
    for name in THREAD_VARIABLES:
        os.environ.setdefault(name, threads)
    if message.gpu_variables:
        show_gpus(message)
    if message.trace and message.job_id:
        from ftray.worker.diagnostics.tracing import trace_worker

        trace_worker(core)
    enter(message.sys_path)
    if message.cwd:
        try:
            system.chdir(received(message.cwd))
        except OSError as error:
            log.warning("cannot enter the driver's directory %s: %s", message.cwd, error)
    if message.environment:
        executor.pending.append((None, message, b""))
        executor.wake()
    elif executor.assigned.message is None:
        executor.assigned.give(message)


def apply_environment(executor: Executor, message: WorkerAssigned) -> None:
    """Applies the runtime environment and reports, in the main thread."""
    core = executor.core
    step = ""
    error = ""
    executor.ending.install()
    try:
        meaning = json.loads(message.environment)
        env = decode(meaning["environment"])
        core.runtime.environment = meaning["environment"]
        step = "env_vars"
        _set_variables(env.get("env_vars", {}))
        step = "py_modules and working_dir"
        _enter(meaning["paths"], meaning["working_dir"])
        step = "worker_process_setup_hook"
        hook = env.get("worker_process_setup_hook")
        if hook:
            _run_hook(executor, hook)
    except BaseException as problem:  # also SystemExit, from the hook or a module that is imported for it
        error = f"{step}: {remote_traceback(problem).rstrip()}"
        problem.__traceback__ = None
    executor.flush_prints()
    with core.runtime.lock:
        core.runtime.process_releases()
        core.raylet.send(EnvironmentReady(error))
        if not error and executor.assigned.message is None:
            executor.assigned.give(message)
        core.runtime.flush()


def _set_variables(variables: dict[str, str]) -> None:
    expanded = expand(variables, dict(os.environ))
    os.environ.update(expanded)
    # The interpreter reads these only at startup, so apply them here.
    if "PYTHONPATH" in expanded:
        _prepend([path for path in expanded["PYTHONPATH"].split(os.pathsep) if path])
    if "TZ" in expanded:
        time.tzset()


def _enter(paths: list[str], working_dir: str) -> None:
    if working_dir:
        system.chdir(working_dir)
        paths = [*paths, working_dir]
    if not paths:
        return
    for path in paths:
        if path in sys.path:
            sys.path.remove(path)
    sys.path[:0] = paths
    importlib.invalidate_caches()
    # For subprocesses of user code.
    before = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join([*paths, *([before] if before else [])])


def _run_hook(executor: Executor, hook: str) -> None:
    match = HOOK_URI.fullmatch(hook)
    if match is not None:
        function: Any = executor.function(bytes.fromhex(match[1]))
    else:
        module, _, name = hook.rpartition(".")
        function = getattr(importlib.import_module(module), name)
        if not callable(function):
            raise TypeError(f"{hook} is {function!r}, which can't be called")
    function()


def _prepend(paths: list[str]) -> None:
    """Prepends the missing paths to `sys.path`, in order."""
    for path in reversed(paths):
        if path not in sys.path:
            sys.path.insert(0, path)
