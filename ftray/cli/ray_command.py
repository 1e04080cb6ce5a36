"""The `ray` command: ftray's, with Ray's options and defaults for `start`, `stop` and `status`.

Role: shell. Each of these is a copy of ftray's command with more options. Its callback translates them, and calls
ftray's. The `ftray` command itself does not change.

Rule: an option that would have had an effect in Ray, and has none here, gets a warning.
"""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Callable
from typing import Any

import click

from ftray.cli import main, output, stop
from ftray.cli.options import Folder
from ftray.raylet.session.addresses import AUTO, address_of, sessions_at, started_by_cli
from ftray.raylet.session.folders import default_root

RAY_PORT = 6379
GRACE_PERIOD_S = 16

_ONE_PORT = "a node needs only one port, which --port sets"
_NO_CGROUPS = "ftray does not use cgroups; leave room with --num-cpus and --memory"
_NO_REDIS = "there is no Redis; a token protects the cluster (FTRAY_TOKEN)"
IGNORED = {
    **dict.fromkeys(
        (
            "object-manager-port",
            "min-worker-port",
            "max-worker-port",
            "worker-port-list",
            "dashboard-agent-listen-port",
            "dashboard-agent-grpc-port",
            "runtime-env-agent-port",
        ),
        _ONE_PORT,
    ),
    **dict.fromkeys(("redis-username", "redis-password", "redis-shard-ports"), _NO_REDIS),
    **dict.fromkeys(
        ("enable-resource-isolation", "system-reserved-cpu", "system-reserved-memory", "cgroup-path"), _NO_CGROUPS
    ),
    "ray-client-server-port": "programs on other machines join at the head's port",
    "metrics-export-port": "the dashboard serves the metrics of all nodes",
    "node-name": "use --labels",
    "plasma-directory": "the object store is in memory; --object-spilling-directory sets where it spills",
    "system-config": "ftray's settings are FTRAY_ variables",
    "no-redirect-output": "`ftray logs` shows the node's output",
    "include-log-monitor": "a driver chooses with log_to_driver",
    "tracing-startup-hook": "use ray.timeline()",
    "ray-debugger-external": "run `ftray debug` on the machine of the breakpoint",
    "proxy-server-url": "the dashboard serves its own requests",
}
"""Options of `start` -> advice."""
ALREADY_SO = ("disable-usage-stats", "enable-object-reconstruction", "no-monitor")
"""Options of `start` that ask for what ftray does anyway."""
_FLAGS = {*ALREADY_SO, "enable-resource-isolation", "no-redirect-output", "ray-debugger-external"}


def command_group() -> click.Group:
    """ftray's commands, as `ray` has them."""
    own: click.Group = main
    adapters = {"start": _start, "stop": _stop, "status": _status}

    class Commands(type(own)):  # type: ignore[misc]
        def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
            command = own.get_command(ctx, cmd_name)
            return adapters[cmd_name](command) if command is not None and cmd_name in adapters else command

    group = copy.copy(own)
    group.__class__ = Commands
    group.params = [*own.params, _unused("--logging-level"), _unused("--logging-format")]
    return group


def _unused(*names: str, **settings: Any) -> click.Option:
    return click.Option(names, hidden=True, expose_value=False, **settings)


def _output_options() -> list[click.Option]:
    return [_unused("--log-style"), _unused("--log-color"), _unused("-v", "--verbose", count=True)]


def _extended(
    own: click.Command, callback: Callable[..., None], *added: click.Option, without: tuple[str, ...] = ()
) -> click.Command:
    command = copy.copy(own)
    command.params = [*(each for each in own.params if each.name not in without), *added]
    command.callback = callback
    return command


def _warn(option: str, advice: str) -> None:
    output.warn(f"--{option} has no effect: {advice}")


# --- start ------------------------------------------------------------------------------------------------------------


def _start(own: Any) -> click.Command:
    def callback(**options: Any) -> None:
        for name, advice in IGNORED.items():
            if options.pop(name.replace("-", "_")) not in (None, False):
                _warn(name, advice)
        _choose_addresses(options)
        options["throwaway"] |= options["head"] and options["gcs_dir"] is None  # Ray's heads keep nothing.
        _choose_spill_directory(options)
        options["labels"] = _read_labels(options.pop("labels_file")) | _parse_labels(options["labels"] or "")
        own.callback(**options)

    folder = Folder()
    return _extended(
        own,
        callback,
        click.Option(["--node-ip-address"], metavar="HOST", help="The same as --host."),
        click.Option(["--node-manager-port"], type=click.IntRange(0, 65535), help="The --port of a node that joins."),
        click.Option(["--object-spilling-directory"], type=folder, help="The folder for spilled objects."),
        click.Option(["--temp-dir"], type=folder, help="The default of --object-spilling-directory."),
        click.Option(["--labels"], metavar="TEXT", help="Labels, as zone=b,disk=ssd or as JSON."),
        click.Option(["--labels-file"], type=click.File(encoding="utf-8"), help="A YAML file with more labels."),
        *(click.Option([f"--{name}"], is_flag=name in _FLAGS, hidden=True) for name in IGNORED),
        *(_unused(f"--{name}", is_flag=True) for name in ALREADY_SO),
        *_output_options(),
        without=("labels",),
    )


def _choose_addresses(options: dict[str, Any]) -> None:
    host = options.pop("node_ip_address")
    port = options.pop("node_manager_port")
    if options["host"] is None:
        options["host"] = host
    elif host is not None and options["advertise"] is None:
        options["advertise"] = host
    if options["head"]:
        if port:
            _warn("node-manager-port", _ONE_PORT)
        if all(options[name] is None for name in ("port", "address", "heads", "gcs_dir", "advertise")):
            options["port"] = RAY_PORT
        return
    if options["port"] is None:
        options["port"] = port
    for name in ("include_dashboard", "dashboard_host", "dashboard_port"):
        if options[name]:
            _warn(name.replace("_", "-"), "only a head serves a dashboard")
        options[name] = None
    if options["address"] == AUTO:
        sessions = [
            each for each in sessions_at(AUTO, options["session_root"] or default_root()) if started_by_cli(each)
        ]
        if not sessions:
            raise click.BadParameter("no node runs on this machine: give the head's HOST:PORT", param_hint="--address")
        options["address"] = address_of(sessions[0])


def _choose_spill_directory(options: dict[str, Any]) -> None:
    """The session stays in its root. Elsewhere, `init("auto")` and `ray stop` would not find it, as they do in Ray."""
    temporary = options.pop("temp_dir")
    folder = options.pop("object_spilling_directory")
    if temporary:
        output.warn(
            "--temp-dir is used only for spilled objects: FTRAY_SESSION_ROOT sets the folder of logs and sockets"
        )
    if folder := folder or os.environ.get("FTRAY_SPILL_DIRECTORY") or temporary:
        try:
            os.makedirs(folder, exist_ok=True)
        except OSError as error:
            raise click.UsageError(f"cannot create {folder} for spilled objects: {error.strerror}") from None
        os.environ["FTRAY_SPILL_DIRECTORY"] = folder


def _parse_labels(text: str) -> dict[str, str]:
    try:
        if text.lstrip().startswith("{"):
            return _text_by_key(json.loads(text))
        pairs = [part.split("=") for part in text.split(",") if part.strip()]
        if any(len(pair) != 2 for pair in pairs):
            raise ValueError("each label must be KEY=VALUE")
    except ValueError as error:
        raise click.BadParameter(f"{error}: write for instance zone=b,disk=ssd", param_hint="--labels") from None
    return {key.strip(): value.strip() for key, value in pairs}


def _read_labels(file: Any) -> dict[str, str]:
    if file is None:
        return {}
    from ftray.base.user_input.yaml_files import load_yaml

    try:
        return _text_by_key(load_yaml(file.read(), as_written=True) or {})
    except ValueError as error:
        raise click.BadParameter(f"{error}: write lines such as `zone: b`", param_hint="--labels-file") from None


def _text_by_key(value: object) -> dict[str, str]:
    if not isinstance(value, dict) or not all(isinstance(each, str) for each in value.values()):
        raise ValueError("the value of each key must be a string")
    return value


# --- stop and status --------------------------------------------------------------------------------------------------


def _stop(own: Any) -> click.Command:
    """Builds `ray stop`, which asks nothing, succeeds if no node runs, and kills nodes after the grace period."""

    def stop_nodes(force: bool, grace_period: float, address: str | None, session_root: str | None) -> Any:
        try:
            return stop.stop_nodes(force, address, session_root, asks=False, grace_s=grace_period)
        except output.Failure as failure:
            if failure.exit_code != output.NOT_FOUND:
                raise
            return {"stopped": [], "warnings": [failure.message]}

    def callback(as_json: bool, **options: Any) -> None:
        output.finish(as_json, lambda: stop_nodes(**options), stop.show)

    command = _extended(
        own,
        callback,
        click.Option(["-f", "--force"], is_flag=True, help="Kill the nodes (SIGKILL) at once."),
        click.Option(
            ["-g", "--grace-period"],
            type=click.IntRange(0),
            default=GRACE_PERIOD_S,
            show_default=True,
            metavar="SECONDS",
            help="Kill the nodes that have not stopped after this time.",
        ),
        *_output_options(),
        without=("force",),
    )
    command.help = "Stop the nodes that were started on this machine. The exit code is 0 also if none was running."
    return command


def _status(own: Any) -> click.Command:
    def callback(address: str | None, **options: Any) -> None:
        own.callback(address=address or os.environ.get("RAY_ADDRESS", "").strip() or address, **options)

    return _extended(own, callback, *_output_options())
