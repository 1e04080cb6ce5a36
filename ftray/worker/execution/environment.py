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
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.ids import driver_prefix
from ftray.base.serialization.errors import remote_traceback
from ftray.base.wire.messages import EnvironmentReady, WorkerAssigned
from ftray.base.wire.paths import received
from ftray.owner.shell.rpc.import_paths import enter, installed_paths, relocate
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer
from ftray.runtime_env import (
    FOR_NODES,
    HOOK_URI,
    HOOKS_VARIABLE,
    INSTALLED_FOLDER,
    THREAD_VARIABLES,
    RuntimeEnv,
    decode,
    expand,
)
from ftray.worker.execution.directory import WorkerDirectory
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.gpus import set_visible_gpus
from ftray.worker.execution.libraries import LibraryWatch
from ftray.worker.execution.printing import OutputCapture

log = logging.getLogger("ftray.worker")


class JobSetup:
    """`post` queues a message for the main thread, which passes it to `apply_environment`."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        functions: FunctionCache,
        output: OutputCapture,
        libraries: LibraryWatch,
        directory: WorkerDirectory,
        post: Callable[[WorkerAssigned], None],
        start_tracing: Callable[[], None],
        around_hook: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._functions = functions
        self._output = output
        self._libraries = libraries
        self._directory = directory
        self._post = post
        self._start_tracing = start_tracing
        self._around_hook = around_hook
        self.assigned = Answer()
        """Given once the worker is set up."""

    def on_assigned(self, message: WorkerAssigned) -> None:
        """Assigns the worker to a job. From the loop, under the runtime's lock."""
        runtime = self._runtime
        runtime.features.on_job_assigned()
        runtime.job_id = message.job_id
        runtime.namespace = message.namespace
        # Ids created outside tasks (by a hook or a user thread) must be unique to this process.
        runtime.root_context = TaskContext(driver_prefix(message.job_id, runtime.worker_id), b"")
        if message.trace and message.job_id:
            self._start_tracing()
        resolved = _resolved(message)
        relocate(resolved.get("moved", {}))
        # The driver's path may lead to other versions than those of this worker's own environment.
        enter(message.sys_path, installed_paths(resolved.get("has_own_python", False)))
        _enter_job(message)
        self._libraries.on_variables_set()
        if message.environment:
            self._post(message)
        elif self.assigned.message is None:
            self._directory.set_home(message.cwd)
            self.assigned.give(message)

    def apply_environment(self, message: WorkerAssigned) -> None:
        """Applies the runtime environment and reports, in the main thread."""
        runtime = self._runtime
        step = ""
        error = ""
        try:
            packed = json.loads(message.environment)
            env = decode(packed["environment"])
            runtime.environment = packed["environment"]
            step = "env_vars"
            _set_variables(env)
            step = "py_modules and working_dir"
            _set_paths(packed)
            self._libraries.on_variables_set()
            step = HOOKS_VARIABLE
            for name in filter(None, env.env_vars().get(HOOKS_VARIABLE, "").split(",")):
                self._run_hook(name)
            step = "worker_process_setup_hook"
            hook = env.get("worker_process_setup_hook")
            if hook:
                with self._around_hook():
                    self._run_hook(hook)
        except BaseException as failure:  # also SystemExit, from the hook or a module that is imported for it
            error = f"{step}: {remote_traceback(failure).rstrip()}"
            BaseException.with_traceback(failure, None)
        self._output.flush()
        with runtime.lock:
            runtime.process_releases()
            self._raylet.send(EnvironmentReady(error))
            if not error and self.assigned.message is None:
                self._directory.set_home(message.cwd)
                self.assigned.give(message)
            runtime.flush()

    def _run_hook(self, hook: str) -> None:
        match = HOOK_URI.fullmatch(hook)
        if match is not None:
            function: Any = self._functions.load(bytes.fromhex(match[1]))
        else:
            module, _, name = hook.rpartition(".")
            function = getattr(importlib.import_module(module), name)
            if not callable(function):
                raise TypeError(f"{hook} is {function!r}, which is not callable")
        function()


def imitate_worker(assignment: bytes) -> None:
    """Gives a library server the variables and the directory of a worker with this encoded `WorkerAssigned`."""
    message = msgspec.msgpack.decode(assignment, type=WorkerAssigned)
    _enter_job(message)
    if message.environment:
        packed = json.loads(message.environment)
        _set_variables(decode(packed["environment"]))
        _set_paths(packed)


def _resolved(message: WorkerAssigned) -> dict[str, Any]:
    """The runtime environment with this node's paths (`raylet/runtime_envs/environments.py`)."""
    return json.loads(message.environment) if message.environment else {}


def _enter_job(message: WorkerAssigned) -> None:
    if message.argv:
        sys.argv[:] = map(os.fsdecode, message.argv)
    threads = str(max(1, int(message.num_cpus)))
    for name in THREAD_VARIABLES:
        os.environ.setdefault(name, threads)
    if message.gpu_variables or message.accelerators:
        set_visible_gpus(message)
    if message.cwd and not _resolved(message).get("cwd"):
        try:
            system.chdir(received(message.cwd))
        except OSError as error:
            log.warning("cannot enter the driver's directory %s: %s", message.cwd, error)


def _set_variables(env: RuntimeEnv) -> None:
    expanded = expand({name: text for name, text in env.env_vars().items() if name not in FOR_NODES}, dict(os.environ))
    os.environ.update(expanded)
    # The interpreter reads these only at startup, so apply them here.
    if "PYTHONPATH" in expanded:
        for path in reversed(expanded["PYTHONPATH"].split(os.pathsep)):
            if path and path not in sys.path:
                sys.path.insert(0, path)
    if "TZ" in expanded:
        time.tzset()
    if "PYTHONWARNINGS" in expanded:
        # The interpreter's own parser, which reports and skips an invalid filter.
        vars(warnings)["_processoptions"]([each for each in expanded["PYTHONWARNINGS"].split(",") if each])
    if INSTALLED_FOLDER.search(sys.prefix) or ("py_executable" in env and sys.prefix != sys.base_prefix):
        _activate_interpreter()


def _activate_interpreter() -> None:
    """Makes commands find this worker's virtual environment."""
    os.environ["VIRTUAL_ENV"] = sys.prefix
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)])


def _set_paths(resolved: dict[str, Any]) -> None:
    if cwd := resolved["cwd"]:
        os.makedirs(cwd, exist_ok=True)  # The driver may run in a folder of its project that is not uploaded.
        system.chdir(cwd)
    missing = [path for path in resolved["shared_paths"] if path not in sys.path]
    working_dir = resolved["working_dir"]
    inside = [path for path in resolved["project_paths"] if working_dir and f"{path}/".startswith(f"{working_dir}/")]
    named = [*resolved["paths"], *inside, working_dir, *resolved["project_paths"], *missing]
    paths = list(dict.fromkeys(filter(None, named)))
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
