"""`init`, `shutdown`, `is_initialized`.

Role: shell. Without an address, `init` starts a node process and joins it. With one, it joins a node running on this
machine, or else starts a private one (`driver_node.py`). The driver and the node run their slow imports in parallel:
this module imports almost nothing, and the node's interpreter is launched before the arguments are fully validated.

Rule: session starts and shutdowns are serialized across threads; a later caller sees the earlier one's result.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading

from ftray.base.importing import load
from ftray.base.portability.platforms import require_linux
from ftray.driver import init_types
from ftray.raylet.session.launcher import STOP_TIMEOUT_S, NodeProcess, NotStartedError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import TracebackType
    from typing import Any

    from ftray.api.job_config import JobConfig
    from ftray.api.logging_config import LoggingConfig
    from ftray.driver.trace_files import TraceFiles
    from ftray.features.core import Core

START_TIMEOUT_S = 30.0
REGISTER_TIMEOUT_S = 60.0
"""How long a driver waits for its node to accept it. Without a leader, the node itself refuses after `job_wait_ms`.
Each driver also waits for several disk commits."""
PRELOADED = (
    "ctypes", "ftray.api.objects", "ftray.api.remote_function", "ftray.driver.settings_warnings",
    "ftray.raylet.session.addresses",
)  # fmt: skip
"""What a program needs for its first result, and imports while it waits for its node."""
CLIENT_SCHEMES = {scheme: scheme for scheme in ("ftray", "ftray+http", "ftray+https")}
"""The schemes that make a program a client, each with ftray's name for it. The alias adds Ray's."""
_registered_at_fork = False
_former_hook = sys.__excepthook__

_session: Session | None = None
_node: NodeProcess | None = None
"""The node that this process started. It is set before the session begins."""
_session_lock = threading.RLock()
"""Held while a session begins or ends."""
_starting = False
_lost_reason = ""
"""Why the last session was lost, while `init` has cleared it away and has not yet begun the next one."""
after_init: list[Callable[[], object]] = []
"""Called in order whenever `init` has begun a session."""
before_init: list[Callable[[Mapping[str, Any], Mapping[str, Any]], bool]] = []
"""Hooks that the chaos harness runs before `init` starts a session. Each gets the arguments of `init` for a new node,
and some others, and returns whether a running session may stand in for the new one."""


class _AddressInfo(dict[str, object]):
    """The `address_info` of a session whose node does not know the cluster's dashboard. Finding that takes requests, so
    it waits until asked."""

    def __init__(self, known: Mapping[str, Any], session: Session) -> None:
        super().__init__(known)
        self._session = session

    def __missing__(self, name: str) -> str:
        if name != "webui_url":
            raise KeyError(name)
        return self._session.dashboard_url

    def get(self, name: str, default: Any = None) -> Any:
        try:
            return self[name]
        except KeyError:
            return default

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def _rays_addresses(core: Core) -> dict[str, str | None]:
    """Ray's keys for the parts of a node. The raylet also serves the store. None stands for a part that ftray lacks."""
    from ftray.base.ids import host_of
    from ftray.base.wire.process_endpoints import parse_process_endpoint

    socket = core.runtime.raylet_endpoint.removeprefix("unix:") or None
    return {
        "node_ip_address": host_of(parse_process_endpoint(core.runtime.endpoint).address),
        "raylet_socket_name": socket,
        "object_store_address": socket,
        "redis_address": None,
        "metrics_export_port": None,
        "dashboard_agent_listen_port": None,
    }


class Session:
    """Returned by `init`: information about the session, and a context manager that ends it.

    `address_info` is a dict that describes the node; `session["address"]` is the address at which others can join it.
    `node_id` is the node's id, and `session_dir` the folder with its logs.
    """

    def __init__(self, core: Any, info: Mapping[str, Any], printer: Any, trace: Any = None) -> None:
        from ftray.raylet.session.addresses import address_of, names_heads

        self._ftray_core = core
        self._ftray_printer = printer
        self._ftray_trace = trace
        self.auto_initialized = False
        """Whether the first API call started the session, rather than `init`."""
        self._info = info
        known = {name: value for name, value in info.items() if name != "token"}
        known |= {"gcs_address": address_of(info), **_rays_addresses(core)}
        known["address"] = known.pop("client_address", known["gcs_address"])
        if "dashboard_url" in info:
            known["webui_url"] = self.dashboard_url
        elif not info["session_dir"] or (info.get("head") and not names_heads(known["address"])):
            known["webui_url"] = ""
        self.address_info: dict[str, Any] = known if "webui_url" in known else _AddressInfo(known, self)
        """Information about the node, also under Ray's keys. Other drivers and the CLI connect to its `address`."""
        self.session_dir: str = info["session_dir"]
        self.node_id: str = info["node_id"]

    @property
    def trace_dir(self) -> str:
        """The directory with `events.jsonl` and, after the session ends, `trace.json`; empty without `trace=True`."""
        return self._ftray_trace.folder if self._ftray_trace is not None else ""

    @property
    def dashboard_url(self) -> str:
        """The `host:port` of a dashboard of the cluster, without a scheme as in Ray; empty if there is none."""
        return self._full_dashboard_url().rpartition("://")[2]

    def _full_dashboard_url(self) -> str:
        url: str = self._info.get("dashboard_url", "")
        if not url and self._info.get("token") and not self._ftray_core.runtime.closed:
            from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
            from ftray.operations.admin.dashboards import find_dashboards

            cluster = ClusterAddress(tuple(self._info["gcs_endpoints"]), bytes.fromhex(self._info["token"]), self._info)
            with ClusterConnection(cluster) as connection:
                url = next((each.url for each in find_dashboards(connection, cached=True) if each.reachable), "")
        return url

    def __getitem__(self, name: str) -> Any:
        return self.address_info[name]

    def __enter__(self) -> Session:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        shutdown()

    def disconnect(self) -> None:
        """Ends the session, like `ftray.shutdown()`."""
        shutdown()

    def __repr__(self) -> str:
        where = f"node {self.node_id[:12]}, logs in {self.session_dir}/logs" if self.session_dir else "in this process"
        return f"<ftray session{' that has ended' if self._ftray_core.runtime.closed else ''}, {where}>"

    def _repr_html_(self) -> str:
        """Renders the session in a notebook. The link has no login ticket, which would be saved with the notebook."""
        from html import escape

        from ftray.exceptions import FtrayError

        try:
            url = "" if self._ftray_core.runtime.closed else self._full_dashboard_url()
        except FtrayError:
            url = ""
        text = f"<p>{escape(repr(self)[1:-1])}</p>"
        if url.startswith(("http://", "https://")):
            link = f'<a href="{escape(url)}" target="_blank" rel="noopener">{escape(url)}</a>'
            text += f"<p>Dashboard: {link} (<code>!ftray dashboard</code> prints a login link)</p>"
        return text


def init(
    address: str | None = None,
    *,
    num_cpus: float | None = None,
    num_gpus: float | None = None,
    memory: float | None = None,
    resources: Mapping[str, float] | None = None,
    labels: Mapping[str, str] | None = None,
    object_store_memory: int | None = None,
    namespace: str | None = None,
    log_to_driver: bool | None = True,
    ignore_reinit_error: bool = False,
    logging_level: int | str | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    local_mode: bool = False,
    trace: bool | str = False,
    progress: bool | None = None,
    include_dashboard: bool | None = None,
    dashboard_host: str | None = None,
    dashboard_port: int | None = None,
    checkpoint_dir: str | os.PathLike[str] | None = None,
    job_config: JobConfig | None = None,
    logging_config: LoggingConfig | None = None,
    _system_config: Mapping[str, Any] | None = None,
    **others: Any,
) -> Session:
    """Starts a session, or joins a cluster.

    Without `address` or FTRAY_ADDRESS, starts a node on this machine that ends with this program. Other programs can
    join it at `address_info["address"]` of the returned session. Values of `address`:
    - "host:port" (for several heads "host:port,host:port") joins the head at that address if it is on this machine, or
      else another node of its cluster here. Without one, it starts a private node that runs no work and ends with this
      program. That needs the cluster's token in FTRAY_TOKEN, and connections in both directions; FTRAY_NODE_HOST,
      FTRAY_NODE_PORT and FTRAY_NODE_ADVERTISE set its address. FTRAY_TLS_DIR names a cluster's TLS folder.
    - "ftray://host:port" makes this program a client of that head. It needs the token too, but only one outgoing
      connection, which may be a tunnel and may break. "ftray+https://host/path" does the same through a dashboard.
    - A dashboard's URL stands for the addresses of its heads.
    - "auto" joins the newest node from `ftray start` on this machine, or else another program's newest session.
    - "local" starts a new node, regardless of the environment.

    These describe a new node:
    - `num_cpus`: its CPUs. The default is those that this process may use.
    - `num_gpus`: its GPUs. The default is those that are found.
    - `memory`: the bytes that tasks and actors can reserve. The default is 60 % of the machine's or container's memory.
    - `resources`: custom resources, such as `{"disk": 2}`.
    - `labels`: labels that a `label_selector` can select, such as `{"zone": "b"}`.
    - `object_store_memory`: the size of its object store in bytes. The default is 30 % of the memory.
    - `include_dashboard`: True serves a dashboard. A cluster that is joined keeps the dashboards that it has.
    - `dashboard_host`, `dashboard_port`: where it listens. The default is loopback, on 8265 or the next free port.
    - `_system_config`: settings by name, such as `{"task_max_retries": 0}`.

    These describe this program:
    - `namespace`: programs with the same namespace see each other's named actors. By default each has its own,
      which a submitted job keeps when it restarts.
    - `runtime_env`: environment variables, files, packages and a setup hook for all its tasks and actors, as a dict or
      an `ftray.runtime_env.RuntimeEnv`.
    - `checkpoint_dir`: a folder or an fsspec URL for the results of tasks with `checkpoint=True`. A later run with the
      same directory skips those calls. The default is FTRAY_CHECKPOINT_DIR, and an empty string means none.
    - `job_config`: Ray's `JobConfig`.
    - `ignore_reinit_error`: with True, a second call of `init` is not an error. A session that has lost its node or its
      cluster is not running, so `init` then begins a new one.
    - `log_to_driver`: False sends the output of workers only to files.
    - `logging_level`: the level of this process's "ftray" logger.
    - `logging_config`: the level and format of Python's logging, in this program and its workers.
    - `progress`: True shows a progress bar for each `get` and `wait` that takes over a second. The default is
      FTRAY_PROGRESS.
    - `trace`: True records each step of this job on all nodes, as an event log and a Perfetto trace in the session's
      `trace_dir`. Pass a path instead to choose the directory.
    - `local_mode`: True is for debugging. Tasks and actors then run serially in this process, when they are called.

    `others` takes Ray's further options. `_memory` is `memory`, `_temp_dir` is the new node's FTRAY_SESSION_ROOT, and
    `object_spilling_directory` is its FTRAY_SPILL_DIRECTORY. The rest have no effect, and some log a warning.

    Returns a `Session`, usable as a context manager.

    Raises:
    - AlreadyInitializedError if a session is running, unless `ignore_reinit_error`.
    - ClusterNotFoundError if there is nothing to join.
    - GcsUnavailableError if too few heads are running.
    - AuthenticationError for a wrong token.
    - RuntimeEnvSetupError for a `runtime_env` that is unsupported or cannot be packaged.
    - CheckpointError for an unusable `checkpoint_dir`.
    - ValueError or TypeError for invalid arguments.
    - FtrayError if the node cannot start.
    """
    flags = {
        "log_to_driver": log_to_driver,
        "ignore_reinit_error": ignore_reinit_error,
        "local_mode": local_mode,
        "progress": progress,
        "include_dashboard": include_dashboard,
    }
    init_types.check_trace(trace, local_mode)
    dashboard = init_types.dashboard_fields(include_dashboard, dashboard_host, dashboard_port)
    checkpoints = init_types.checkpoint_location(checkpoint_dir, os.environ)
    if progress is None:
        progress = os.environ.get("FTRAY_PROGRESS", "").strip().lower() not in ("", "0", "false", "no", "off")
    if others:
        init_types.check_names(others, init)
    init_types.check_types(address, namespace, logging_level, _system_config, flags)
    if logging_level is not None:
        init_types.set_level(logging_level)
    folders = init_types.node_options(others)
    if memory is None:
        memory = others.get("_memory")
    if _system_config:
        _system_config = init_types.own_settings(_system_config)
    namespace, runtime_env = _apply_configs(job_config, logging_config, namespace, runtime_env)
    if log_to_driver is None:  # Ray's default
        log_to_driver = True
    new_node = {
        "num_cpus": num_cpus,
        "num_gpus": num_gpus,
        "memory": memory,
        "resources": resources,
        "labels": labels,
        "object_store_memory": object_store_memory,
    }
    global _starting, _lost_reason
    _check_green_threads()
    with _session_lock:
        if _starting:  # re-entered on this thread
            from ftray.exceptions import ReentrantCallError

            raise ReentrantCallError("a finaliser or signal handler called ftray while it had interrupted ftray.init()")
        _clear_lost_session()
        for hook in before_init:
            job = {"namespace": namespace, "runtime_env": runtime_env, "checkpoint_dir": checkpoints}
            ignore_reinit_error = hook(new_node, {**job, "_system_config": _system_config}) or ignore_reinit_error
        running = current_session()
        if running is not None:
            if ignore_reinit_error:
                return running
            from ftray.exceptions import AlreadyInitializedError

            raise AlreadyInitializedError(_already_initialized_message(running))
        if checkpoints and (copies := os.environ.get("FTRAY_CHAOS_CHECKPOINTS")):
            from ftray.raylet.session.checkpoint_copies import private

            checkpoints = private(checkpoints, copies)
        _starting = True
        try:
            if local_mode:
                session = _start_session(address, new_node, namespace or "", runtime_env, _system_config, checkpoints)
            else:
                session = _begin(
                    address,
                    new_node,
                    namespace or "",
                    bool(log_to_driver),
                    runtime_env,
                    _system_config,
                    trace,
                    {**dashboard, **folders},
                    checkpoints,
                )
                session._ftray_core.shows_progress = bool(progress)
        finally:
            _starting = False
        _lost_reason = ""
        _prepare_for_user()
        for callback in tuple(after_init):
            callback()
        return session


def _check_green_threads() -> None:
    """Raises FtrayError if gevent or eventlet has patched this program so that a new session would hang."""
    if ("gevent.monkey" in sys.modules or "eventlet.patcher" in sys.modules) and not is_initialized():
        from ftray.base import system
        from ftray.base.portability.green_threads import obstacle
        from ftray.exceptions import FtrayError

        if reason := obstacle(system.get_ident):
            raise FtrayError(reason)


def has_lost_session() -> bool:
    """Whether the last session has lost its node or cluster. No local session may then start in its place unasked."""
    return bool(_lost_reason) or (_current_core() is not None and not is_initialized())


def has_own_cluster() -> bool:
    """Whether this program has started the cluster of its session."""
    return _session is not None and _node is not None and bool(_session.address_info["head"])


def node_of_session() -> Mapping[str, Any]:
    """The description with which another driver can join this program's node. Raises FtrayError."""
    if _session is None or not _session.session_dir or _session._ftray_core.is_client:
        from ftray.exceptions import FtrayError

        raise FtrayError(
            "a pool that is older than its program's session cannot use a client's or local mode's API or references "
            "in its calls: create the pool after ftray.init()"
        )
    return {**_session.address_info, "token": _session._ftray_core.runtime.token.hex()}


def _current_core() -> Core | None:
    """This process's core, without the cost of importing the runtime."""
    context = sys.modules.get("ftray.owner.shell.runtime.context")
    if context is not None and context.pool_worker.join is not None:
        context.pool_worker.join()
    core_module = sys.modules.get("ftray.features.current_core")
    return None if core_module is None else core_module.core_or_none()


def _clear_lost_session() -> None:
    """Frees what is left of a session that has lost its node or cluster."""
    global _lost_reason
    if _session is not None and _session._ftray_core.is_client:
        _session._ftray_core.await_proxy()
    if _session is not None and (runtime := _session._ftray_core.runtime).closed:
        shutdown()
        _lost_reason = runtime.close_reason


def _apply_configs(
    job_config: JobConfig | None,
    logging_config: LoggingConfig | None,
    namespace: str | None,
    runtime_env: Mapping[str, Any] | None,
) -> tuple[str | None, Mapping[str, Any] | None]:
    """Returns the namespace and the runtime environment with Ray's two configuration objects merged in."""
    if job_config is not None:
        from ftray.api.job_config import apply

        namespace, runtime_env = apply(job_config, namespace, runtime_env)
        logging_config = logging_config or job_config.py_logging_config
    if logging_config is not None:
        from ftray.api.logging_config import apply as apply_logging

        runtime_env = apply_logging(logging_config, runtime_env)
    return namespace, runtime_env


def _prepare_for_user() -> None:
    """Adapts how errors are shown, unless the program has a hook of its own. That lasts beyond the session, which may
    have ended when its error is shown."""
    global _former_hook
    # Ubuntu sets a hook for its crash reports in every interpreter.
    if sys.excepthook is sys.__excepthook__ or getattr(sys.excepthook, "__module__", "") == "apport_python_hook":
        _former_hook, sys.excepthook = sys.excepthook, _show_uncaught
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    if get_shell is not None and (shell := get_shell()) is not None:
        load("ftray.api.notebooks").attach(shell)


def _show_uncaught(kind: type[BaseException], error: BaseException, tb: TracebackType | None) -> None:
    try:
        from ftray.api.display.tracebacks import format_uncaught, is_shortened

        if is_shortened(error):
            sys.stderr.write(format_uncaught(error))
            return
    except Exception:  # It may be out of descriptors or memory, and the error must still be shown.
        pass
    _former_hook(kind, error, tb)


def auto_init() -> Core:
    """Returns this process's core, starting a session as `init()` does if needed. Raises the errors of `init`."""
    from ftray.exceptions import LocalRayletDiedError
    from ftray.features.current_core import core_or_none, get_core

    with _session_lock:
        if core_or_none() is None:
            if _lost_reason:  # The work is meant for the cluster, and a local session would hide that it is back.
                raise LocalRayletDiedError(_lost_reason)
            init().auto_initialized = True
        return get_core()


def current_session() -> Session | None:
    """Returns the session of this driver or worker."""
    if _session is not None:
        return _session
    if not is_initialized():
        return None
    from ftray.base.wire.process_endpoints import parse_process_endpoint
    from ftray.features.current_core import get_core

    core = get_core()
    socket = parse_process_endpoint(core.runtime.endpoint).socket.partition(":")[2]
    info = {
        "node_id": core.runtime.node_id.hex(),
        "session_dir": os.path.dirname(os.path.dirname(socket)),
        "gcs_endpoints": list(core.gcs.client.endpoints),
    }
    return Session(core, info, None)


def _already_initialized_message(running: Session) -> str:
    if running is not _session:
        return (
            "a task or actor is already connected to the session that runs it: remove this call of ftray.init(), or "
            "pass ignore_reinit_error=True"
        )
    if running.auto_initialized:
        return (
            "a session is already running, because an earlier call of ftray started one automatically. Call "
            "ftray.init() before that call, call ftray.shutdown() first, or pass ignore_reinit_error=True"
        )
    return "ftray.init() was called already: call ftray.shutdown() first, or pass ignore_reinit_error=True"


def _begin(
    address: str | None,
    new_node: Mapping[str, Any],
    namespace: str,
    log_to_driver: bool,
    runtime_env: Mapping[str, Any] | None,
    system_config: Mapping[str, Any] | None,
    trace: bool | str,
    fields: Mapping[str, Any],
    checkpoint_dir: str,
) -> Session:
    global _session, _node, _registered_at_fork
    if not _registered_at_fork and hasattr(os, "register_at_fork"):
        _registered_at_fork = True
        os.register_at_fork(after_in_child=_in_child)
    address, new_node = _apply_environment(address, new_node)
    if address is not None and (client_address := _client_address(address)):
        _reject_node_options(address, new_node)
        if not (trace or checkpoint_dir):
            return _begin_client(client_address, namespace, log_to_driver, runtime_env, system_config)
        _check_driver_instead(address, "a trace" if trace else "a checkpoint_dir")
    if address is not None and "://" in address:
        address = _without_url(address)
    own_cluster = address in (None, "local")
    require_linux("a local session" if own_cluster else f"address={address!r} joins through a local node, which")
    if own_cluster:
        _node = NodeProcess(own_session=False)
    else:
        _reject_node_options(address, new_node)
    try:
        from ftray.driver.init_arguments import check_environment, check_new_node, node_spec

        if runtime_env is not None:
            runtime_env = check_environment(runtime_env)
        if _node is not None:
            check_new_node(new_node)
            _node.begin({**node_spec(new_node, system_config), **fields})
        found = None if own_cluster else _find(str(address))
        if not own_cluster and found is None:
            from ftray.driver.driver_node import driver_node_spec

            spec = driver_node_spec(str(address), os.environ)
            _node = NodeProcess(own_session=False)
            _node.begin(spec)
        joining = load(*PRELOADED, "ftray.driver.joining")
        info = _ready(_node, None if own_cluster else address) if _node is not None else dict(found or {})
        traced = _trace_files(trace, info["session_dir"])
        core, printer = joining.join(
            info,
            namespace,
            log_to_driver,
            REGISTER_TIMEOUT_S,
            runtime_env,
            own_cluster,
            traced,
            checkpoint_dir,
            begin_checkpoints,
        )
    except BaseException:
        node, _node = _node, None
        if node is not None:
            node.stop()
        raise
    _session = Session(core, info, printer, traced)
    atexit.register(shutdown)
    load("ftray.driver.settings_warnings").warn_of_settings(address, core.runtime.config, system_config)
    if "include_dashboard" in fields and "dashboard_on_demand" not in fields and "dashboard_url" in info:
        print(f"The dashboard is at {info['dashboard_url']}; `ftray dashboard` prints a login link.", file=sys.stderr)
    return _session


def _client_address(address: str) -> str:
    """The address with ftray's own scheme if it is a client's, and else ''. "auto" and folders name local nodes."""
    scheme, separator, rest = address.strip().partition("://")
    if not separator or scheme not in CLIENT_SCHEMES or rest == "auto" or rest.startswith(("/", ".", "unix:", "tcp:")):
        return ""
    return f"{CLIENT_SCHEMES[scheme]}://{rest}"


def _check_driver_instead(address: str, option: str) -> None:
    """Before there were clients, `ftray://` joined as a driver. It still does so with an option that needs one."""
    import logging

    if not address.strip().startswith("ftray://"):
        raise ValueError(
            f"a client cannot have {option}: run the program with `ftray job submit`, or join the cluster with its "
            "plain HOST:PORT"
        )
    logging.getLogger("ftray").warning(
        "a client cannot have %s, so this program joins as a driver, which all nodes must be able to reach. Behind a "
        "tunnel, run it with `ftray job submit`",
        option,
    )


def _begin_client(
    address: str,
    namespace: str,
    log_to_driver: bool,
    runtime_env: Mapping[str, Any] | None,
    system_config: Mapping[str, Any] | None,
) -> Session:
    global _session
    if runtime_env is not None:
        runtime_env = load("ftray.driver.init_arguments").check_environment(runtime_env)
    client = load("ftray.operations.client.program.session")
    core, info = client.connect(address, namespace, log_to_driver, runtime_env, system_config or {})
    _session = Session(core, info, core.printer)
    atexit.register(shutdown)
    load("ftray.driver.settings_warnings").warn_of_settings(address, core.runtime.config, system_config)
    return _session


def _apply_environment(address: str | None, new_node: Mapping[str, Any]) -> tuple[str | None, Mapping[str, Any]]:
    """Returns the address and the options for a new node, as the environment variables override them."""
    if os.environ.get("FTRAY_FORCED_ADDRESS"):
        address = os.environ["FTRAY_FORCED_ADDRESS"]
        new_node = {}
    if address is None or (address == "auto" and "FTRAY_JOB" in os.environ):  # A submitted job stays on its node.
        address = os.environ.get("FTRAY_ADDRESS") or address
        if "FTRAY_JOB" in os.environ and address not in (None, "local"):
            load("ftray.driver.settings_warnings").warn_of_node_in_job(new_node)
            new_node = {}
    return address, new_node


def _reject_node_options(address: str | None, new_node: Mapping[str, Any]) -> None:
    """Raises ValueError if a program that joins a running node has given options for a new one."""
    given = [name for name, value in new_node.items() if value is not None]
    if given:
        raise ValueError(
            f"{', '.join(given)} describe a new node, but address={address!r} joins one that is already running: "
            "remove these arguments, or the address"
        )


def _trace_files(trace: bool | str, session_dir: str) -> TraceFiles | None:
    if not trace:
        return None
    from ftray.driver.trace_files import TraceFiles

    default = os.path.join(session_dir, "logs", f"trace-{os.getpid()}")
    return TraceFiles(trace if isinstance(trace, str) else default)


def _start_session(
    address: str | None,
    new_node: Mapping[str, Any],
    namespace: str,
    runtime_env: Mapping[str, Any] | None,
    system_config: Mapping[str, Any] | None,
    checkpoint_dir: str,
) -> Session:
    global _session
    if address not in (None, "local"):
        raise ValueError(f"local_mode=True runs everything in this process, but address={address!r} joins a session")
    require_linux("local mode")
    from ftray.driver.init_arguments import check_environment, check_new_node
    from ftray.driver.local import session as local

    check_new_node(new_node)
    if runtime_env is not None:
        runtime_env = check_environment(runtime_env)
    core, info = local.begin(namespace, new_node, runtime_env, system_config)
    _session = Session(core, info, None)
    atexit.register(shutdown)
    if checkpoint_dir:
        from ftray.api.checkpoints.functions import begin

        try:
            begin(core, checkpoint_dir)
        except BaseException:
            shutdown()
            raise
    return _session


def _in_child() -> None:
    """Clears the session and the node in a child of `os.fork`."""
    global _session, _node, _session_lock, _starting
    _session_lock = threading.RLock()
    _starting = False
    _session = _node = None


def _ready(node: NodeProcess, joins: str | None) -> dict[str, Any]:
    try:
        return node.ready(START_TIMEOUT_S)
    except NotStartedError as error:
        from ftray.driver.driver_node import join_error
        from ftray.exceptions import FtrayError

        if joins is not None:
            raise join_error(joins, error) from None
        raise FtrayError(f"the node process could not start: {error}") from None


def _without_url(address: str) -> str:
    """The address of the cluster, if this one is the URL of its dashboard."""
    from ftray.raylet.session.addresses import address_of, is_url

    if not is_url(address):
        return address
    from ftray.operations.admin.locating import locate

    cluster = locate(address)
    return address_of(cluster.session or {"gcs_endpoints": cluster.heads})


def _find(address: str) -> dict[str, Any] | None:
    """The node to join on this machine; None if the program needs a private one."""
    from ftray.exceptions import ClusterNotFoundError
    from ftray.raylet.session.addresses import AUTO, names_heads, node_to_join, sessions_at
    from ftray.raylet.session.dir_lock import State
    from ftray.raylet.session.folders import default_root

    root = os.environ.get("FTRAY_SESSION_ROOT") or default_root()
    sessions = sessions_at(address, root, orphans=False)
    if not sessions:
        if names_heads(address):
            return None
        elsewhere = sessions_at(address, root, State.ELSEWHERE)
        if elsewhere:
            raise ClusterNotFoundError(
                f"the session in {elsewhere[0]['session_dir']} belongs to another container or machine, whose shared "
                "memory is not accessible: start a node here with `ftray start`, or call ftray.init() without an "
                "address"
            )
        raise ClusterNotFoundError(
            f"no node of {'a cluster' if address == AUTO else 'the cluster at ' + address} runs on this machine: "
            "start one with `ftray start --head` (or `ftray start --address HOST:PORT`), or call ftray.init() "
            "without an address"
        )
    info = node_to_join(address, sessions, root)
    if os.environ.get("FTRAY_TOKEN"):
        from ftray.driver.joining import checked_token

        info["token"] = checked_token(info["session_dir"])
    return info


def begin_checkpoints(core: Core, location: str) -> None:
    """Gives a joining driver's job its checkpoint directory. Jobs without one do not import checkpoints."""
    from ftray.api.checkpoints.functions import begin

    begin(core, location)


def shutdown(_exiting_interpreter: bool = False, *, wait_for_processes: bool = True) -> None:
    """Ends the session. Does nothing without a session.

    A cluster that `init` started has stopped on return. On another cluster, the job's workers exit a moment later.

    Unfinished tasks and actor calls end too, and one warning names them. Raises RepeatedCallError in a restarted job
    that has left out a call of a durable actor.

    `wait_for_processes` and `_exiting_interpreter` are Ray's, and change nothing.
    """
    global _session, _node, _lost_reason
    with _session_lock:
        _lost_reason = ""
        session, _session = _session, None
        if session is None:
            return
        atexit.unregister(shutdown)
        from ftray.driver import job_outcome
        from ftray.driver.joining import leave

        strayed = None
        try:
            core = session._ftray_core
            cluster_ends = _node is not None and session.address_info["head"]
            failure = job_outcome.uncaught_exception() or job_outcome.exit_with_error()
            warns = failure is None and isinstance(sys.exception(), SystemExit | None) and not core.runtime.closed
            if warns:
                failure = strayed = job_outcome.unrepeated_call(core)
            if core.is_client:
                if warns:
                    from ftray.driver.unfinished_work import warn_client

                    core.runtime.tell(warn_client, core.functions.internal_names)
                core.leave(failure)
            else:
                if failure is None and not (cluster_ends or core.runtime.closed) and session.session_dir:
                    job_outcome.report_if_uncaught(core.runtime, core.gcs.client.endpoints)
                with core.runtime.lock:
                    left = core.tasks_left()
                leave(core, node_ends=cluster_ends, failure=failure)
                if warns and (left := left + core.raylet.tasks_left):
                    from ftray.driver.unfinished_work import warn_of_unfinished

                    warn_of_unfinished(left, core.functions.internal_names, cluster_ends)
        finally:
            node, _node = _node, None
            if node is not None:  # A private node first moves the objects that others still hold.
                drain_ms = 0 if session.address_info["head"] else session._ftray_core.runtime.config.stop_drain_ms
                node.stop(timeout_s=STOP_TIMEOUT_S + drain_ms / 1000)
                _warn_of_cut_off(node)
        if session._ftray_printer is not None:
            session._ftray_printer.close()
        if session._ftray_trace is not None:
            session._ftray_trace.close()
        if strayed is not None:
            job_outcome.fail_program(strayed)


def _warn_of_cut_off(node: NodeProcess) -> None:
    import logging

    from ftray.base.wire.exit_limit import CUT_OFF, CUT_OFF_CODE

    if node.process.returncode == CUT_OFF_CODE:
        logging.getLogger("ftray").warning(CUT_OFF)


def is_initialized() -> bool:
    """Whether a session is running in this process. Always true in a task or actor, and false in a driver that has lost
    its node or its cluster."""
    core = _current_core()
    return core is not None and not (core.runtime.is_driver and core.runtime.closed)


__all__ = ["Session", "init", "is_initialized", "shutdown"]
