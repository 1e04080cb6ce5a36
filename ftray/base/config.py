"""Runtime settings, with units in their names.

Role: one frozen struct that the node gets at startup and sends to every client in `Registered`, so that all processes
of a session agree. The environment variable `FTRAY_<NAME>` (upper case) sets a value. Only the process that starts the
node reads these, once.

Rejected: reading the environment wherever a setting is needed (two processes could disagree).
"""

from collections.abc import Mapping

import msgspec

from ftray.base.hash_seed import DEFAULT_SEED, SEED_MAX, SEED_VARIABLE, parse_seed

NODE_SETTINGS = {
    "FTRAY_" + name.upper(): name
    for name in ("encrypt_links", "held_state_memory_bytes", "spill_bytes_max", "spill_free_percent", "stop_drain_ms")
}
"""The settings that describe a machine, by their variable. A joining node's own value replaces the cluster's."""
MEMORY_LIMIT_BYTES_MIN = 256 << 20
_POSITIVE = frozenset(
    ("lease_want_max", "pipeline_depth_max", "pipeline_work_ms", "recall_after_ms", "protected_bytes_per_s")
)
_SWITCHES = (
    "admit_by_memory",
    "collect_garbage",
    "compare_attempts",
    "encrypt_links",
    "fence_leases",
    "follow_edited_modules",
    "follow_redefinitions",
    "hint_at_kept_results",
    "hint_at_wasted_time",
    "open_queue_channels",
    "owner_fate_sharing",
    "pace_blocked_workers",
    "pack_returns",
    "preempt_damaged_groups",
    "preload_libraries",
    "protect_results",
    "reorder_tasks",
    "report_unread_errors",
    "send_project",
    "share_arguments",
    "share_leases",
    "stop_idle_workers",
    "throttle_producers",
    "verify_read_only",
    "warn_of_deadlocks",
    "warn_of_package_versions",
    "warn_of_repeated_calls",
    "wait_for_devices",
    "watch_checkpoint_files",
    "record_checkpoint_runs",
)
_MAY_BE_UNLIMITED = ("task_max_retries", "task_node_retries", "task_oom_retries")
"""Settings for which -1 means unlimited."""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """Settings that all processes of a session share."""

    inline_bytes_max: int = 100 * 1024
    """Values up to this size are inlined in messages; larger ones go to the object store."""
    cached_bytes_max: int = 256 << 20
    """The serialized size of the values of `put(..., cached=True)` that one process keeps. A larger value is kept
    alone. 0 turns the cache off."""
    lease_linger_ms: int = 100
    """How long an owner keeps an idle lease that no other owner needs."""
    lease_want_max: int = 256
    """The most leases one owner asks for in one scheduling class. A value of 256 or more applies to each node in
    use."""
    pipeline_depth_max: int = 256
    """The most tasks in flight to one worker."""
    pipeline_work_ms: float = 4.0
    """The target amount of work in flight to one worker, by measured task duration."""
    recall_after_ms: int = 20
    """Tasks queued behind one that has run this long are recalled and given to another worker."""
    fence_leases: int = 1
    """0: only a worker gives back its queued tasks and sends its replies, and only an owner returns its leases."""
    block_notice_ms: int = 2
    """A worker that has waited this long for an object lends its CPU to others."""
    handshake_timeout_ms: int = 10_000
    """Incoming connections must authenticate within this time. Live drivers and workers get unlimited time to answer.
    """
    frame_bytes_max: int = 1 << 30
    """The largest header or payload of a message. A call whose inline arguments total more is refused."""
    output_backlog_bytes_max: int = 64 << 20
    """A head disconnects a slow client whose output backlog exceeds this; the client reconnects. Drivers, workers and
    their raylet are exempt: they may be stopped, and their senders apply backpressure.
    """
    infeasible_timeout_ms: int = 2_000
    """A task or actor that no node has ever fitted fails after this time. One that fitted a lost node waits for a
    replacement without limit."""
    log_file_bytes_max: int = 16 << 20
    """A worker's output file, and the node's own log, are rotated at this size."""
    log_files_max: int = 4
    """Output files kept for each stream, including the current one."""
    log_ended_files_max: int = 1_000
    """How many log files of ended workers a node keeps; the oldest are deleted."""
    log_ended_bytes_max: int = 1 << 30
    """Limits the total size of the log files of ended workers, and that of the logs of a machine's dead sessions."""
    log_sessions_max: int = 10
    """How many dead sessions' folders a starting node keeps, for their logs."""
    log_tail_lines: int = 20
    """The last lines of a worker's stderr that are kept for the error about its death."""
    idle_workers_extra: int = 1
    """Warm workers beyond the number of CPUs, so that a killed one is replaced at once."""
    idle_worker_kill_ms: int = 10_000
    """Idle workers beyond the warm pool exit after this time."""
    hash_seed: int = DEFAULT_SEED
    """The seed with which all workers hash strings. `PYTHONHASHSEED` sets it too. -1 gives each node a random one."""
    preload_libraries: int = 1
    """0: every worker imports its libraries itself."""
    preload_servers_max: int = 4
    """The most library servers on a node."""
    preload_memory_percent: float = 20.0
    """The share of a node's memory limit that its library servers may take together."""
    preload_idle_ms: int = 300_000
    """A library server exits this long after the last worker that used its libraries."""
    heartbeat_period_ms: int = 100
    """The interval between a node's heartbeats."""
    heartbeat_late_ms: int = 1_000
    """A node without a heartbeat for this long is suspect: it gets no new work, and retriable work starts elsewhere."""
    heartbeat_timeout_ms: int = 10_000
    """A node without a heartbeat for this long is declared dead."""
    heartbeat_timeout_protected_ms: int = 60_000
    """A node that hosts a driver, or an actor that cannot restart, is declared dead after this long without a
    heartbeat. If only `heartbeat_timeout_ms` is set, it is used for both."""
    node_neighbours: int = 2
    """An idle node stays linked with this many others on each side, in the order of their ids."""
    node_link_linger_ms: int = 2_000
    """The links between two other nodes close when neither has needed them for this long."""
    node_avoid_ms: int = 60_000
    """How long a node is avoided if it fails tasks that succeed elsewhere; with 0, not even a sick node is avoided."""
    task_max_retries: int = 3
    """The default `max_retries` of tasks; -1 is unlimited."""
    task_node_retries: int = 100
    """Retries after the loss of a node, for tasks without `max_retries` and calls with retries; -1 is unlimited."""
    fatal_node_losses: int = 5
    """A constructor, or a task without `max_retries`, fails when it appears to have killed this many nodes; 0 means
    never."""
    task_oom_retries: int = 10
    """Retries of a task whose worker the memory monitor killed; -1 is unlimited. They do not count against
    `max_retries`, but a task with retries disabled gets none.
    """
    task_oom_pause_ms: int = 200
    """The delay before the first retry after a kill by the memory monitor; it doubles each time, up to 30 s."""
    memory_monitor_period_ms: int = 250
    """How often a node checks its memory; 0 turns the memory monitor off."""
    memory_threshold_percent: float = 95.0
    """Above this share of the memory limit, the monitor kills a worker."""
    memory_limit_bytes: int = 0
    """Limits the total private memory of a node's workers; 0 uses the machine's or control group's limit. Any
    other value must be at least 256 MiB."""
    chaos_allowed: int = 0
    """1: `ftray chaos` may inject faults into this cluster although it did not start it."""
    record_call_sites: int = 0
    """1: record where each object was created, for `ftray memory` (costs 1 us a call)."""
    task_events_max: int = 10_000
    """How many task events each worker keeps for `ftray timeline`; 0 keeps none. For listings, each node keeps as
    many failed and cancelled tasks, and five times as many finished ones."""
    generator_ahead_max: int = 1_000
    """Items of a generator task that may wait unread, unless the task overrides this."""
    generator_ahead_bytes_max: int = 16 << 20
    """A generator pauses while its unread items total this many bytes, however few they are."""
    job_wait_ms: int = 10_000
    """A driver that connects while the GCS has no leader waits this long for one, at most 60 s."""
    wait_warning_ms: int = 60_000
    """A `get` that has waited this long warns and names the pending objects."""
    warn_of_deadlocks: int = 1
    """0: workers that wait do not look for deadlocks, and the driver is not warned of them."""
    warn_of_repeated_calls: int = 1
    """0: no warning when a restarted job finds an ordinary actor of its earlier start."""
    hint_at_kept_results: int = 1
    """0: the driver is not told whose results are spilled because the program keeps their references."""
    hint_at_wasted_time: int = 1
    """0: no hint when the time goes into deserialising one object, or sending one argument, again and again."""
    value_bytes_max: int = 64 << 20
    """The largest value in the GCS key-value table (exported functions included)."""
    package_bytes_max: int = 100 << 20
    """The largest folder or file of a runtime environment, unpacked."""
    environment_bytes_max: int = 10 << 30
    """A node deletes unused runtime environment packages when the total size exceeds this."""
    job_files_bytes_max: int = 10 << 30
    """The size of the files that `ftray job fetch` gets if it names no paths."""
    job_files_keep_ms: int = 86_400_000
    """How long the files that a job has written into its working directory are kept after its end."""
    spill_threshold_percent: float = 80.0
    """Above this share of the object store, unpinned objects are written to disk in advance."""
    spill_bytes_max: int = 0
    """The most bytes of spilled objects on a node's disk; 0 allows all free space."""
    lineage_bytes_max: int = 1 << 30
    """The most lineage that each process keeps to reconstruct its objects, with the arguments that only it holds."""
    protect_results: int = 1
    """0: results get no copies on stable nodes unless `copies=` asks for them."""
    protected_bytes_max: int = 16 << 30
    """A stable node that holds more objects than this accepts no optional copies."""
    protected_bytes_per_s: int = 200 << 20
    """The rate at which a stable node accepts optional copies."""
    store_room_wait_ms: int = 10_000
    """How long `put` and task results wait for object store space while none can be freed."""
    held_state_bytes_max: int = 2 << 30
    """The most state of durable actors that a node holds in its memory."""
    journal_calls_max: int = 100_000
    """The most calls that a durable actor remembers of work that may run again."""
    verify_read_only: int = 0
    """1: a durable actor compares its state before and after each `read_only` call, and logs an error if it differs."""
    owner_fate_sharing: int = 0
    """1: objects are lost when their owner crashes, and nothing is recorded for a successor."""
    stop_drain_ms: int = 5_000
    """How long a stopping node may take to transfer state that drivers on other nodes need."""
    spill_free_percent: float = 0.0
    """The share of a node's disk that spilling leaves free. Other nodes do not adopt it."""
    job_stop_grace_ms: int = 3_000
    """The time between SIGTERM and SIGKILL for the processes of a stopped job, unless the request names another."""
    task_timeout_grace_ms: int = 0
    """The time between SIGTERM and SIGKILL for a task that exceeds its `timeout_s`; 0 sends SIGKILL at once."""
    collect_garbage: int = 1
    """0: ftray never runs Python's garbage collector for work that waits."""
    pack_returns: int = 1
    """0: each return of a task is a separate object in the store."""
    report_unread_errors: int = 1
    """0: the error of a task or call whose result nobody reads is not printed."""
    reorder_tasks: int = 1
    """0: ready tasks start by priority and then in order, whatever results they would free."""
    compare_attempts: int = 1
    """0: the values of a task's attempts are neither hashed nor compared, and may be combined although they differ."""
    throttle_producers: int = 1
    """0: tasks start although unread results fill the object store."""
    admit_by_memory: int = 1
    """0: tasks start whatever memory their function was measured to need."""
    pace_blocked_workers: int = 1
    """0: a node starts further workers at once, however much memory the workers blocked in `get` use."""
    stall_after_ms: int = 1_000
    """A limit that holds work back is relaxed after this long without progress, or after a multiple of this while tasks
    run."""
    share_leases: int = 1
    """0: a task never runs on a worker that was leased with larger amounts of resources."""
    share_arguments: int = 1
    """0: a large argument is stored again for each call, even if it is unchanged."""
    wait_for_devices: int = 1
    """0: work starts on a GPU or other accelerator although the process that had it before has not ended."""
    stop_idle_workers: int = 1
    """0: idle workers stay until their job ends, or memory is short."""
    preempt_damaged_groups: int = 1
    """0: a placement group that has lost bundles never gives up its others for the repair of another group."""
    follow_edited_modules: int = 1
    """0: a notebook's workers are not replaced when a module is edited."""
    follow_redefinitions: int = 1
    """0: remote functions and classes keep the helpers and variables that they had at their first call."""
    send_project: int = 1
    """0: drivers send neither their uv project nor their editable installations. A driver reads the variable too."""
    warn_of_package_versions: int = 1
    """0: a driver is not warned when a worker has another version of a package that its function uses."""
    watch_checkpoint_files: int = 1
    """0: the files that checkpointed calls use are neither watched nor checked, so an edit reruns nothing."""
    record_checkpoint_runs: int = 1
    """0: a job writes no `.run` file, so `ftray checkpoints prune` knows neither its code nor that it is running."""
    held_state_memory_bytes: int = 0
    """A node's memory for durable actors' state, rewrites included; 0 derives it from the node's memory limit."""
    encrypt_links: int = 1
    """0: links between machines are not encrypted, unless the cluster has a TLS folder. `--no-tls` sets this."""
    clients_max: int = 64
    """The most clients (`ftray://`) that one node serves, including those that may still reconnect. 0 refuses all."""
    client_grace_ms: int = 3_600_000
    """How long a client may be out of reach before its job ends. A client's own value replaces the cluster's."""
    client_memory_bytes_max: int = 2 << 30
    """A client's session ends if its proxy needs more memory than this. One value may have half of it."""
    open_queue_channels: int = 1
    """0: each `put` and `get` of a `Queue` is an actor call, also for small items on the queue's own node."""

    @property
    def node_timeout_max_ms(self) -> int:
        """The longer of the two heartbeat timeouts."""
        return max(self.heartbeat_timeout_ms, self.heartbeat_timeout_protected_ms)

    @property
    def node_late_ms(self) -> int:
        """The silence after which a node is suspect: `heartbeat_late_ms`, clamped by the period and the timeout."""
        return min(max(self.heartbeat_late_ms, 3 * self.heartbeat_period_ms), self.heartbeat_timeout_ms)


_FIELDS = msgspec.structs.fields(Config)
_NAMES = Config.__struct_fields__


def settings_of_cluster(stored: Mapping[str, object]) -> dict[str, object]:
    """Converts the settings that a cluster stores for joining nodes to those of this release.

    Settings from later releases are dropped. A cluster created before `heartbeat_late_ms` existed stored the old
    default of `heartbeat_timeout_ms`, which was short because one limit served both purposes. Releases without
    `heartbeat_timeout_protected_ms` stored their default timeout too. Neither counts as the user's choice.
    """
    settings = {name: value for name, value in stored.items() if name in _NAMES}
    if "heartbeat_late_ms" not in stored and settings.get("heartbeat_timeout_ms") == 1_000:
        del settings["heartbeat_timeout_ms"]
    if "heartbeat_timeout_protected_ms" not in stored and settings.get("heartbeat_timeout_ms") == 10_000:
        del settings["heartbeat_timeout_ms"]
    return settings


def own_settings(environ: Mapping[str, str]) -> dict[str, object]:
    """The settings of `NODE_SETTINGS` that the variables set. Raises ValueError."""
    config = config_from(environ)
    return {name: getattr(config, name) for variable, name in NODE_SETTINGS.items() if variable in environ}


def config_from(environ: Mapping[str, str], overrides: Mapping[str, object] | None = None) -> Config:
    """Builds the settings from `FTRAY_*` variables and explicit overrides.

    Raises ValueError naming the variable or option whose value is not a number of the right kind.
    """
    values = _values_of_variables(environ)
    for name, value in (overrides or {}).items():
        if name not in _NAMES:
            raise ValueError(f"unknown setting {name!r} in _system_config; valid settings: {', '.join(sorted(_NAMES))}")
        values[name] = int(value) if name in _SWITCHES and isinstance(value, bool) else value
    if "heartbeat_timeout_ms" in values:
        values.setdefault("heartbeat_timeout_protected_ms", values["heartbeat_timeout_ms"])
    try:
        config = msgspec.convert(values, Config)
    except msgspec.ValidationError as error:
        raise ValueError(f"a setting has the wrong type: {error}") from None
    _check_ranges(config)
    return config


def _values_of_variables(environ: Mapping[str, str]) -> dict[str, object]:
    values: dict[str, object] = {"hash_seed": parse_seed(environ.get(SEED_VARIABLE), DEFAULT_SEED)}
    for field in _FIELDS:
        raw = environ.get("FTRAY_" + field.name.upper())
        if raw is not None:
            try:
                values[field.name] = float(raw) if field.type is float else int(raw)
            except ValueError:
                raise ValueError(f"FTRAY_{field.name.upper()}={raw!r} is not a number") from None
    return values


def _check_ranges(config: Config) -> None:
    for field in _FIELDS:
        value = getattr(config, field.name)
        lowest = -1 if field.name in (*_MAY_BE_UNLIMITED, "hash_seed") else 0
        if not value >= lowest:  # also rejects NaN
            raise ValueError(f"{field.name} must be at least {lowest}, not {value}")
        if not value and field.name in _POSITIVE:
            raise ValueError(f"{field.name} must be above 0")
    if config.hash_seed > SEED_MAX:
        raise ValueError(f"hash_seed must be at most {SEED_MAX}, not {config.hash_seed}")
    if config.memory_limit_bytes and config.memory_limit_bytes < MEMORY_LIMIT_BYTES_MIN:
        raise ValueError(
            f"memory_limit_bytes is {config.memory_limit_bytes:,}: with less than {MEMORY_LIMIT_BYTES_MIN:,} (256 MiB) "
            "the workers themselves would not fit; 0 means the machine's memory"
        )
    if config.spill_threshold_percent > 100.0:
        raise ValueError(f"spill_threshold_percent must be from 0 to 100, not {config.spill_threshold_percent:g}")
    if config.spill_free_percent > 100.0:
        raise ValueError(f"spill_free_percent must be from 0 to 100, not {config.spill_free_percent:g}")
    if not 1.0 <= config.memory_threshold_percent <= 100.0:
        raise ValueError(f"memory_threshold_percent must be from 1 to 100, not {config.memory_threshold_percent:g}")
