"""Connects a driver to a node, and disconnects it.

Role: shell. It is separate from `lifecycle` because importing it takes 0.1 s, which `init` overlaps with node startup.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from ftray.base import system
from ftray.base.config import Config
from ftray.base.ids import driver_prefix
from ftray.base.serialization.codec import set_default_ref_loader
from ftray.base.serialization.errors import FULL_VARIABLE
from ftray.base.wire.background import PlainLoop
from ftray.base.wire.descriptors import fetch_store_fd
from ftray.base.wire.handover import Arrivals
from ftray.base.wire.handshake import ROLE_PEER, TOKEN_MISMATCH, python_mismatch
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.messages import RegisterClient, Registered, Unregister
from ftray.base.wire.paths import encode_path
from ftray.base.wire.process_endpoints import driver_socket, parse_process_endpoint
from ftray.base.wire.reactor import Handler, Link
from ftray.base.wire.resolver import NAMES
from ftray.base.wire.text import shown
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.base.wire.tokens import VIEWER_REFUSAL, is_viewer_text
from ftray.driver.job_outcome import job_failed, log_cost, log_kept_files
from ftray.driver.output import OutputPrinter
from ftray.driver.trace_files import TraceFiles
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    LocalRayletDiedError,
    TlsError,
)
from ftray.features import current_core
from ftray.features.cluster_core import ClusterCore
from ftray.features.core import Core
from ftray.owner.shell.objects.error_reports import RAY_VARIABLE
from ftray.owner.shell.rpc import import_paths
from ftray.owner.shell.runtime import fork_guard, interrupts, log_delivery
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.flushing import flush_before_exit
from ftray.owner.shell.runtime.waiting import block
from ftray.runtime_env import HOOKS_VARIABLE, PRELOAD_VARIABLE, THREAD_VARIABLES, decode
from ftray.store.arena import Arena

LAST_OUTPUT_TIMEOUT_S = 3.0
"""How long `shutdown` waits for remaining worker output. The node spends part of this time waiting for other nodes."""


def join(
    info: Mapping[str, Any],
    namespace: str,
    log_to_driver: bool,
    timeout_s: float,
    runtime_env: Mapping[str, Any] | None = None,
    own_node: bool = True,
    trace: TraceFiles | None = None,
    checkpoint_dir: str = "",
    begin_checkpoints: Callable[[Core, str], None] | None = None,
) -> tuple[Core, OutputPrinter | None]:
    """Connects this process as a driver to the node that `info` describes.

    `own_node` means that this process started the node, which inherited its environment variables. A
    `checkpoint_dir` is passed to `begin_checkpoints` before the job's environment is set. Raises
    AuthenticationError, ClusterNotFoundError, GcsUnavailableError, FtrayError, and for `runtime_env` the errors of
    `packaging.pack_environment`.
    """
    if mismatch := python_mismatch("this program", "its node", info.get("python_minor", 0)):
        raise FtrayError(mismatch)
    worker_id = system.urandom(16)
    session_dir: str = info["session_dir"]
    endpoint = driver_socket(session_dir, worker_id)
    token = bytes.fromhex(info["token"])
    cluster_id = bytes.fromhex(info["cluster_id"])
    submitted = None
    if "FTRAY_JOB" in os.environ:
        from ftray.driver.submitted import JobLink

        submitted = JobLink.load(cluster_id)
    identity = "" if submitted is None else submitted.take_identity()
    default_namespace = "" if namespace else identity
    namespace = namespace or default_namespace
    cwd = _workers_directory(submitted is not None and submitted.has_working_dir)
    paths = import_paths.first()
    printer = OutputPrinter() if log_to_driver else None
    trace_sink = None if trace is None else trace.write
    core = ClusterCore(Config(), token, cluster_id, True, session_dir, _tls_dir(info, own_node), printer, trace_sink)
    core.begin(worker_id, endpoint)
    core.runtime.raylet_endpoint = info["raylet_endpoint"]
    NAMES.share(session_dir)

    def accept(link: Link) -> Handler | None:
        return core.peers if link.role == ROLE_PEER else None

    try:
        core.runtime.reactor.listen(endpoint, Arrivals(core.runtime.reactor, accept, worker_id).accept)
        core.raylet.connect(
            info["raylet_endpoint"],
            RegisterClient(
                worker_id,
                system.getpid(),
                endpoint,
                True,
                b"",
                shown(" ".join(sys.argv))[:500],
                namespace,
                log_to_driver,
                paths,
                cwd,
                trace is not None,
                tuple(map(os.fsencode, map(str, sys.argv))),
            ),
        )
        registered = _await_registration(core, timeout_s)
    except BaseException as error:
        core.runtime.closed = True
        set_default_ref_loader(None)
        with core.runtime.lock:
            core.runtime.reactor.close()
        _unlink(endpoint)
        gone = isinstance(error, OSError) and not isinstance(error, FtrayError)
        if not own_node and (gone or isinstance(error, LocalRayletDiedError)):
            raise ClusterNotFoundError(f"the session in {session_dir} is ending, or has just ended") from error
        raise
    if (config := core.raylet.registered.payload) is not None:
        core.adopt_config(config)
    core.runtime.node_id = registered.node_id
    core.runtime.job_id = registered.job_id
    core.runtime.namespace = registered.namespace or namespace
    core.runtime.root_context = TaskContext(driver_prefix(core.runtime.job_id, worker_id), b"")
    core.gcs.set_endpoints(list(registered.gcs_endpoints))
    try:
        core.objects.attach(_arena(core, registered.arena_bytes, timeout_s))
        current_core.set_core(core)
        if trace is not None:
            from ftray.features.tracing import Tracer

            core.runtime.features.attach(Tracer(core.runtime, trace.write))
        if system.owns_interpreter:
            fork_guard.install()
            log_delivery.install()
        interrupts.install(core.runtime.run_in_loop, core.runtime.inside)
        core.runtime.start_loop(PlainLoop(core.runtime.reactor))
        if submitted is not None and identity:
            core.repetitions.begin_job(bytes.fromhex(identity), submitted.supervisor, bool(submitted.earlier_jobs))
        if checkpoint_dir and begin_checkpoints is not None:
            begin_checkpoints(core, checkpoint_dir)
        if submitted is not None:
            runtime_env = submitted.attach(core, runtime_env, default_namespace)
            if checkpoint_dir:
                submitted.check_checkpoint_dir(checkpoint_dir, session_dir)
        set_job_environment(core, runtime_env, own_node)
    except BaseException:
        leave(core)
        raise
    return core, printer


def checked_token(session_dir: str) -> str:
    """FTRAY_TOKEN, for joining a local node. Raises AuthenticationError.

    After a rotation the driver uses its node's tokens, so the handshake would not notice a wrong one.
    """
    text = os.environ["FTRAY_TOKEN"]
    if is_viewer_text(text):
        raise AuthenticationError(f"cannot run a program with FTRAY_TOKEN: {VIEWER_REFUSAL}")
    token = bytes.fromhex(text)
    if token not in Keyring(token, session_dir).read().accepted:
        raise AuthenticationError(TOKEN_MISMATCH)
    return text


def _workers_directory(has_working_dir: bool) -> str:
    """The working directory for the job's workers, or an empty string if they cannot share this process's."""
    if has_working_dir:
        return ""  # Each node has its own copy of that folder.
    try:
        return encode_path(system.getcwd())
    except FileNotFoundError:
        return ""  # It was deleted.


def _await_registration(core: Core, timeout_s: float) -> Registered:
    """Sends the queued registration and returns the node's answer. Raises FtrayError unless the node accepts it."""
    with core.runtime.lock:
        core.runtime.flush()
    answer = core.raylet.registered
    if not block(core.runtime.reactor, answer.waiter, timeout_s):
        raise FtrayError(f"the node at {core.runtime.raylet_endpoint} did not answer within {timeout_s:.0f} s")
    if answer.error is not None:
        raise answer.error
    registered: Registered = answer.message
    if registered.error:
        kind = GcsUnavailableError if registered.gcs_unavailable else FtrayError
        raise kind(f"the node refused this driver: {registered.error}")
    return registered


def set_job_environment(core: Core, runtime_env: Mapping[str, Any] | None, own_node: bool) -> None:
    """Packages the job's runtime environment, and starts to install it unless `eager_install` is off."""
    if not own_node:
        runtime_env = _with_library_settings(runtime_env)
    runtime_env = _with_variables(runtime_env, (HOOKS_VARIABLE, FULL_VARIABLE))
    if runtime_env:
        from ftray.driver.packaging import environment_of

        core.runtime.environment = environment_of(core, runtime_env)
    if not own_node:
        from ftray.driver.project_sending import send_project

        send_project(core, runtime_env)
    environment = core.runtime.environment
    if environment and decode(environment).get("config", {}).get("eager_install", True):
        core.submitter.prepare_environment(environment)


def _arena(core: Core, size_bytes: int, timeout_s: float) -> Arena:
    """Maps the node's shared memory."""
    fd = fetch_store_fd(
        core.runtime.raylet_endpoint, core.runtime.reactor.keyring.read, core.runtime.reactor.cluster_id, timeout_s
    )
    try:
        return Arena(fd, size_bytes)
    except BaseException:
        system.close(fd)
        raise


def _tls_dir(info: Mapping[str, Any], own_node: bool) -> str:
    """The folder of the driver's certificates, which are those of its node. Raises TlsError if they are unusable, or
    FTRAY_TLS_DIR contradicts them."""
    folder: str = info.get("tls_dir", "")
    if own_node:
        return folder
    wanted = tls_dir_of(info)
    if folder:
        from ftray.base.wire.tls_folder import check_same_authority, tls_folder

        check_same_authority(wanted, folder)
        if warning := tls_folder(folder).expiry_warning(system.wall_time()):
            logging.getLogger("ftray").warning("%s", warning)
    elif wanted and any(each.startswith("tcp:") for each in info.get("gcs_endpoints", ())):
        raise TlsError(
            "FTRAY_TLS_DIR is set, but the cluster does not use TLS with certificates of its own: start its nodes "
            "with --tls-dir, or unset it"
        )
    return folder


def _with_library_settings(runtime_env: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Adds the variables for threads, preloading and the alias to the job's environment, because a node that is already
    running cannot inherit them."""
    return _with_variables(runtime_env, (*THREAD_VARIABLES, PRELOAD_VARIABLE, RAY_VARIABLE))


def _with_variables(runtime_env: Mapping[str, Any] | None, names: tuple[str, ...]) -> Mapping[str, Any] | None:
    """Adds these variables of this process to the job's environment, unless that sets them."""
    own = {name: os.environ[name] for name in names if name in os.environ}
    if not own:
        return runtime_env
    return {**(runtime_env or {}), "env_vars": {**own, **((runtime_env or {}).get("env_vars") or {})}}


def leave(core: Core, node_ends: bool = True, failure: BaseException | None = None) -> None:
    """Unregisters and closes everything; pending references then fail. If the node keeps running, the driver's objects
    that others hold stay available. `failure` is what has ended the program."""
    current_core.set_core(None)
    if core.checkpoints is not None:
        is_finished = failure is None and sys.exception() is None and not core.runtime.closed
        core.checkpoints.close(is_finished)
        if is_finished and core.checkpoints.series is not None and not node_ends:
            from ftray.driver.restarts import end_series

            end_series(core, core.checkpoints.series)
    outcome = job_failed(core.runtime, failure) if failure is not None else None
    if not (node_ends or core.runtime.closed) and (
        core.runtime.table.borrowers() or core.actors.creation.may_restart_detached()
    ):
        core.ownership_transfer().hand_over(list)
    with core.runtime.lock:
        core.objects.error_reports.close(job_ends=True)
        core.runtime.features.before_exit()
        if outcome is not None:
            core.task_manager.history.record(outcome)
        core.task_manager.history.close()
        connected = not core.runtime.closed
        if connected:
            if not node_ends:
                core.unfinished_tasks.report_exit()
            elif core.task_manager.costs.saw_loss:
                core.task_manager.log.report()
            core.raylet.send(Unregister("shutdown"))
            core.runtime.flush()
    if connected and core.raylet.link is not None:  # Local mode has no node.
        flush_before_exit(core.runtime, core.raylet.link)
        block(core.runtime.reactor, core.raylet.output_ended.waiter, LAST_OUTPUT_TIMEOUT_S)
    with core.runtime.lock:
        if not core.runtime.closed:
            core.fail_all(FtrayError("ftray.shutdown() was called"))
        core.gcs.close()
        core.runtime.flush()
    core.stop_loop()
    interrupts.uninstall()
    set_default_ref_loader(None)
    if core.objects.arena is not None:
        core.objects.arena.close()
    _unlink(parse_process_endpoint(core.runtime.endpoint).socket)
    log_kept_files(core.runtime, core.raylet.kept_files)
    if connected and core.task_manager.costs.saw_loss:
        log_cost(core.runtime)


def _unlink(endpoint: str) -> None:
    with suppress(OSError):
        system.unlink(endpoint.partition(":")[2])
