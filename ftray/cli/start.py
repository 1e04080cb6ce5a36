"""`ftray start`: starts a head node, or a node that joins.

Role: shell. Builds the node's spec from the options, checks it first for clearer errors, starts the node, and prints
how to use and stop it.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import signal
import socket
import sys
from typing import Any

import click

from ftray.base.tails import read_tail
from ftray.base.token_variables import given_token
from ftray.base.wire.domains import check_labels, market_warning
from ftray.base.wire.endpoints import normal_host, split_address, split_advertised, tcp_endpoint
from ftray.base.wire.resolver import NAMES
from ftray.base.wire.text import visible
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.base.wire.tokens import VIEWER_REFUSAL, is_viewer_text
from ftray.cli.options import (
    Amount,
    ByteSize,
    Folder,
    JsonObject,
    addresses,
    json_option,
    no_tls_option,
    session_root_option,
)
from ftray.cli.output import FAILED, OK, Failure, fail, finish, tell, warn
from ftray.raylet.session.addresses import describe_local_clusters, sessions_at
from ftray.raylet.session.folders import default_gcs_dir, default_root
from ftray.raylet.session.launcher import NodeProcess
from ftray.raylet.session.own_address import ANYWHERE, address_for_peers, interface_addresses

DEFAULT_PORT = 6380
WAIT_S = 45
MAJORITY_WAIT_S = 50
"""A head's default, as in `raylet/joining.py`. A longer --wait extends it."""
MAJORITY_WAIT_MAX_S = 7 * 86_400
LOG_TAIL_BYTES = 16_384
TOKEN_FILE_BYTES_MAX = 65_536
DEFAULT_HOST = "127.0.0.1"
HEADS_JOURNAL = "heads.journal"
"""The name of a replicated head's journal. It is copied from `gcs/journal.py`, which would be slow to import."""


@click.command("start")
@click.option("--head", is_flag=True, help="Start a cluster, or resume it, with this node as its head.")
@click.option("--address", metavar="HOST:PORT[,..]", help="Join the cluster whose head (or heads) listen there.")
@click.option(
    "--heads",
    metavar="HOST:PORT[,..]",
    help="With --head: all heads of the cluster, the same list for each; --host and --port select this one.",
)
@click.option(
    "--gcs-dir",
    type=Folder(),
    help="With --head: the folder for the cluster's state and token, from which a restarted head resumes.  "
    "[default: one below $XDG_STATE_HOME/ftray, or ~/.local/state/ftray]",
)
@click.option(
    "--throwaway",
    is_flag=True,
    help="With --head: keep nothing in the state folder. An only head's state, with all durable actors, ends with it.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    help=f"Port of this node; 0 takes any free one.  [default: {DEFAULT_PORT} for a head, else 0]",
)
@click.option(
    "--host",
    help="Listen address. By default a head is reachable only from this machine; 0.0.0.0 opens it to all.  "
    f"[default: {DEFAULT_HOST}, or its entry in --heads; for a joining node, its address on the route to the head]",
)
@click.option(
    "--advertise",
    metavar="HOST[:PORT]",
    help="Address that other machines use for this node, if not the listen address (containers).",
)
@click.option(
    "--wait",
    type=Amount(),
    default=WAIT_S,
    metavar="SECONDS",
    help=f"How long to wait for a head to answer, and for this node's own name to resolve.  [default: {WAIT_S}]",
)
@click.option("--num-cpus", type=Amount(), help="CPUs to offer.  [default: those it may use]")
@click.option("--num-gpus", type=Amount(), help="GPUs to offer.  [default: those found]")
@click.option("--memory", type=ByteSize(), help="Memory to offer to tasks that request it, such as 8GB.")
@click.option("--resources", type=JsonObject(numbers=True), metavar="JSON", help="More resources: '{\"disk\": 2}'.")
@click.option("--labels", type=JsonObject(numbers=False), metavar="JSON", help='Labels: \'{"zone": "b"}\'.')
@click.option("--object-store-memory", type=ByteSize(), help="Size of the object store, such as 2GB or 512MiB.")
@click.option(
    "--include-dashboard",
    type=bool,
    is_flag=False,
    flag_value="true",
    metavar="true|false",
    help="With --head: serve the dashboard and the jobs API.  [default: FTRAY_INCLUDE_DASHBOARD, or true]",
)
@click.option(
    "--dashboard-host", help=f"Listen address of the dashboard; 0.0.0.0 opens it to all.  [default: {DEFAULT_HOST}]"
)
@click.option(
    "--dashboard-port",
    type=click.IntRange(0, 65535),
    help="Port of the dashboard; 0 takes any free one.  [default: 8265, or the next free one]",
)
@click.option(
    "--autoscaling-config",
    metavar="FILE",
    help="With --head: run the autoscaler with this cluster file. Its [head] table is not used.",
)
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True),
    help="Read the token from this file instead of FTRAY_TOKEN. The node updates the file when the token is rotated.",
)
@click.option("--block", is_flag=True, help="Stay in the foreground; SIGTERM drains the node, and Ctrl-C stops it.")
@session_root_option
@no_tls_option
@json_option
def command(**options: Any) -> None:
    """Start a node on this machine: the head of a new cluster, or one that joins a cluster.

    Returns when the node is ready, and leaves it running in the background until `ftray stop`. A token protects the
    cluster. The head generates it, unless FTRAY_TOKEN is set, and writes it to a file that only you can read. Set
    FTRAY_TOKEN on every other machine; the head's own machine finds the token automatically.

    A head keeps the cluster's state and token in a folder that it prints, and the same command later resumes that
    cluster. To start afresh, stop the head and delete that folder.

    A cluster with three heads survives the loss of one, and with five the loss of two. Start each with the same list
    and FTRAY_TOKEN; it is ready when a majority runs. To add a head to a running cluster, also to one with a single
    head, start it with --head --address, then run `ftray heads add`.

    \b
    Examples:
      ftray start --head                                   # on this machine, for this machine
      ftray start --head --host 0.0.0.0 --num-cpus 8       # for other machines to join
      FTRAY_TOKEN=... ftray start --address 10.0.0.5:6380  # on another machine
      ftray start --head --throwaway --port 0 --json       # for scripts and tests
      ftray start --head --heads a:6380,b:6380,c:6380 --host a --gcs-dir /var/lib/ftray   # on machine a

    \b
    Exit codes:
      0  the node is ready (with --block: it was stopped or drained)
      1  it did not start (with --block: or it failed later); the message gives the cause and a remedy
      2  usage error
      3  no head answers at --address
    """
    spec = _spec(options)
    as_json = options["as_json"]
    wait_s = options["wait"]
    throwaway = options["throwaway"]
    if options["block"]:
        _block(spec, as_json, wait_s, throwaway)
    finish(as_json, lambda: _start(spec, wait_s, throwaway)[1], lambda answer: _show(answer, blocking=False))


def _spec(options: dict[str, Any]) -> dict[str, Any]:
    head = options["head"]
    address = options["address"]
    heads = options["heads"]
    for name in (
        "address",
        "heads",
        "gcs_dir",
        "host",
        "advertise",
        "dashboard_host",
    ):  # empty if a shell variable is unset
        if options[name] is not None and not options[name].strip():
            raise click.BadParameter("it is empty", param_hint=f"--{name.replace('_', '-')}")
    if not head and not address:
        raise click.UsageError("specify either --head (a new cluster) or --address HOST:PORT (join one)")
    if not head and (heads or options["gcs_dir"] or options["throwaway"]):
        raise click.UsageError("--heads, --gcs-dir and --throwaway are for heads: add --head")
    if options["gcs_dir"] and options["throwaway"]:
        raise click.UsageError("specify either --gcs-dir (the state is kept) or --throwaway (it is not)")
    if address and heads:
        raise click.UsageError("specify either --heads (a new cluster) or --address (a new head for a running cluster)")
    if head and address and not options["port"]:
        raise click.UsageError(
            "specify either --head (a new cluster) or --address (join one), not both. To add a head to the cluster at "
            "--address, also give the --host and --port at which the other heads reach it"
        )
    if options["advertise"]:
        try:
            split_advertised(options["advertise"])
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--advertise") from None
    address = _addresses(address, "--address")
    listed = _addresses(heads, "--heads")
    if token_file := options.get("token_file"):
        os.environ["FTRAY_TOKEN"] = _read_token_file(token_file)
    return {
        **({"token_file": token_file} if token_file else {}),
        **_head_spec(options, listed, address),
        **_dashboard_spec(options),
        **_autoscaling_spec(options),
        "advertise": options["advertise"],
        "head": head,
        "address": "" if head else ",".join(address),
        "num_cpus": options["num_cpus"],
        "num_gpus": options["num_gpus"],
        "memory": options["memory"],
        "resources": options["resources"] or {},
        "labels": _labels(options["labels"] or {}),
        "object_store_bytes": options["object_store_memory"],
        "session_root": options["session_root"] or default_root(),
        "lifeline": bool(options["block"]),
    }


def _read_token_file(path: str) -> str:
    from ftray.base.user_input.files import text_of

    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path) and os.path.getsize(path) <= TOKEN_FILE_BYTES_MAX:
            with open(path, "rb") as file:
                if token := bytes.fromhex(text_of(file.read())):
                    return token.hex()
    raise click.BadParameter("it must be a regular file with only the token, in hexadecimal", param_hint="--token-file")


def _labels(labels: dict[str, str]) -> dict[str, str]:
    try:
        check_labels(labels)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--labels") from None
    if warning := market_warning(labels):
        warn(warning)
    return labels


def _dashboard_spec(options: dict[str, Any]) -> dict[str, Any]:
    include = options["include_dashboard"]
    given = {name: options[name] for name in ("dashboard_host", "dashboard_port") if options[name] is not None}
    if not options["head"]:
        if include or given:
            raise click.UsageError("only a head serves a dashboard: add --head, or leave the dashboard's options out")
        return {}
    if include is None:
        default = os.environ.get("FTRAY_INCLUDE_DASHBOARD", "").strip() or "true"
        try:
            include = bool(given) or click.BOOL.convert(default, None, None)
        except click.BadParameter:
            raise click.UsageError(f"FTRAY_INCLUDE_DASHBOARD must be true or false, not {default!r}") from None
    return {"include_dashboard": True, **given} if include else {}


def _autoscaling_spec(options: dict[str, Any]) -> dict[str, Any]:
    if options.get("autoscaling_config") is None:
        return {}
    if not options["head"]:
        raise click.UsageError("only a head runs the autoscaler: add --head, or leave --autoscaling-config out")
    import msgspec

    from ftray.autoscaler.cluster_file import ClusterFileError, read_autoscaling_spec

    try:
        return {"autoscaling": msgspec.to_builtins(read_autoscaling_spec(options["autoscaling_config"]))}
    except ClusterFileError as error:
        raise click.BadParameter(str(error), param_hint="--autoscaling-config") from None


def _addresses(text: str | None, option: str) -> list[str]:
    try:
        return addresses(text) if text else []
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from None


def _head_spec(options: dict[str, Any], heads: list[str], address: list[str]) -> dict[str, Any]:
    """This node's listen address, and its identity if the options make it one of several heads."""
    host = options["host"]
    port = options["port"]
    public_host, public_port = split_advertised(options["advertise"]) if options["advertise"] else (None, None)
    if not options["head"]:
        return {"host": host, "port": port or public_port or 0}  # Without a host the node chooses one.
    directory = {"gcs_dir": options["gcs_dir"]} if options["gcs_dir"] else {}
    if heads:
        endpoint = _own_entry(heads, host, port, public_host, public_port)
        own_host, _, own_port = endpoint.removeprefix("tcp:").rpartition(":")
        listen = {"host": host or own_host, "port": port or int(own_port)}
        return {**listen, "heads": heads, "head_endpoint": endpoint, "join": False, **directory}
    if port is None:
        port = public_port or DEFAULT_PORT
    if address:
        endpoint = f"tcp:{host or DEFAULT_HOST}:{port}"
        return {"host": host, "port": port, "heads": address, "head_endpoint": endpoint, "join": True, **directory}
    return {"host": host, "port": port, **directory}


def _own_entry(
    heads: list[str], host: str | None, port: int | None, public_host: str | None, public_port: int | None
) -> str:
    """This head's entry in `--heads`. `--advertise` selects it if that names a port or one of the listed hosts."""
    if public_host and (public_port or normal_host(public_host) in dict(map(split_address, heads))):
        return _which_one(heads, public_host, public_port or port, "--advertise matches")
    return _which_one(heads, host, port, "--host and --port name")


def _settle_directory(spec: dict[str, Any], throwaway: bool, claims: contextlib.ExitStack) -> bool:
    """Completes a head's spec with its directory, its token, and what follows from its journal. Returns whether the
    head has a journal. Raises Failure and OSError."""
    from ftray.base.wire.handshake import CLUSTER_SALT_BYTES, kept_cluster_id
    from ftray.cli import start_directory as directories
    from ftray.raylet.session.spec import TOKEN_BYTES

    root = spec["session_root"]
    has_peers = "head_endpoint" in spec
    endpoint = spec.get("head_endpoint", f"tcp:{spec['host'] or DEFAULT_HOST}:{spec['port']}")
    host, _, port = endpoint.removeprefix("tcp:").rpartition(":")
    is_default = "gcs_dir" not in spec
    if is_default:
        in_root = directories.directory_in_root(root, host, int(port), has_peers)
        if not throwaway:
            spec["gcs_dir"] = directories.claim_directory(root, host, int(port), has_peers, claims)
            if in_root and not directories.has_journal(spec["gcs_dir"]):
                directories.move_state(in_root, spec["gcs_dir"])
        elif in_root or has_peers:
            spec["gcs_dir"] = default_gcs_dir(root, host, port)
    directory = spec.get("gcs_dir")
    resumes = directory is not None and directories.has_journal(directory)
    if directory is not None and not has_peers and directories.is_replicated(directory):
        spec.update(heads=[], head_endpoint=endpoint, join=False)  # A head that resumes needs no list.
    elif not has_peers:
        spec["host"] = host
    if directory is None:
        return False
    is_founder = not (has_peers or resumes)
    token = _token_for(spec, os.urandom(TOKEN_BYTES).hex() if is_founder else directories.stored_token(directory))
    directories.keep_token(directory, token)
    spec["token"] = token.hex()
    if is_founder and is_default:
        spec["cluster_id"] = kept_cluster_id(token, os.urandom(CLUSTER_SALT_BYTES)).hex()
        if other := directories.latest_namesake(root, int(port)):
            tell(f"Note: this is a new cluster. To resume another one, give its folder: --gcs-dir {other}", err=True)
    return resumes


def _which_one(heads: list[str], host: str | None, port: int | None, subject: str) -> str:
    """Selects this node's entry in the list of heads."""
    if len(set(map(split_address, heads))) != len(heads):
        raise click.BadParameter("the same head is listed twice", param_hint="--heads")
    found = [
        head
        for head in heads
        if normal_host(host or "") in (*ANYWHERE, split_address(head)[0]) and port in (None, split_address(head)[1])
    ]
    if len(found) != 1:
        named = ", ".join(head.removeprefix("tcp:") for head in heads)
        if host is None and port is None:
            what = f"several heads are listed ({named})"
        else:
            what = f"{subject} {'more than one' if found else 'none'} of the heads ({named})"
        raise click.UsageError(f"{what}: select this head's entry with --host, --port or both")
    return found[0]


def _name_unlisted_head(spec: dict[str, Any]) -> None:
    """Completes the endpoint and host of a head that joins or restarts without --heads."""
    host = spec["host"] or ""
    port = spec["port"]
    public_host, public_port = split_advertised(spec["advertise"]) if spec["advertise"] else (host, None)
    automatic = normal_host(public_host) in ANYWHERE
    hosts = interface_addresses() if automatic else [public_host]
    candidates = [tcp_endpoint(each, public_port or port) for each in hosts]
    # The endpoint is a member's identity, so the journal's spelling wins, also that of an older release.
    mine = _first_in_journal(spec["gcs_dir"], [*candidates, spec["head_endpoint"]])
    if mine is None and automatic:
        peers = NAMES.wait([split_address(each)[0] for each in spec["heads"]])
        mine = tcp_endpoint(address_for_peers(peers, ipv6=host != "0.0.0.0"), port)
    spec["head_endpoint"] = mine or candidates[0]
    spec["host"] = host or split_address(spec["head_endpoint"])[0]


def _first_in_journal(directory: str, endpoints: list[str]) -> str | None:
    from msgspec.msgpack import encode

    path = os.path.join(directory, HEADS_JOURNAL)
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as journal:
            return next((each for each in endpoints if journal.find(encode(each)) >= 0), None)
    except OSError, ValueError:  # The node reports what is wrong with its journal.
        return None


def _start(spec: dict[str, Any], wait_s: float, throwaway: bool) -> tuple[NodeProcess, dict[str, Any]]:
    from ftray.base.config import own_settings
    from ftray.cli import launch

    spec["tls_dir"] = _tls_dir_for(spec)
    launch.check_text(spec)
    with contextlib.suppress(ValueError):  # The node reports it.
        spec["config"] = own_settings(os.environ) | spec.get("config", {})
    if spec["advertise"]:
        launch.retry(lambda: launch.check_name(split_advertised(spec["advertise"])[0]), wait_s)
    if host := spec["host"] or (DEFAULT_HOST if spec["head"] and not spec.get("join") else None):
        launch.retry(lambda: launch.check_port_free(host, spec["port"]), wait_s)
    if not spec["head"]:
        spec["token"] = _token_for(spec, "").hex()
        return _spawn(spec, wait_s, resumes=False)
    with contextlib.ExitStack() as claims:
        try:
            resumes = _settle_directory(spec, throwaway, claims)
        except OSError as error:
            raise Failure(
                f"cannot keep the head's state in {error.filename or spec.get('gcs_dir')}: {error.strerror or error}",
                "give a writable folder as --gcs-dir, or use --throwaway for a cluster whose state may be lost",
            ) from None
        try:
            return _spawn(spec, wait_s, resumes)
        except Failure as failure:
            if resumes:
                failure.message += f" (this head resumes the cluster in {spec['gcs_dir']})"
            raise


def _spawn(spec: dict[str, Any], wait_s: float, resumes: bool) -> tuple[NodeProcess, dict[str, Any]]:
    from ftray.cli import launch

    new = bool(spec.get("join")) and not os.path.exists(os.path.join(spec["gcs_dir"], HEADS_JOURNAL))
    if new or not spec["head"]:
        # Among heads only a new one needs an answer; an existing member resumes from its journal.
        heads = spec["heads"] if new else spec["address"].split(",")
        launch.retry(lambda: launch.check_heads(heads, bytes.fromhex(spec["token"]), spec["tls_dir"]), wait_s)
    if new:
        from ftray.cli.start_new_head import prepare_cluster

        spec["cluster_id"] = prepare_cluster(spec["heads"], bytes.fromhex(spec["token"]), spec["tls_dir"])
    if "head_endpoint" in spec and (spec["join"] or not spec["heads"]):
        _name_unlisted_head(spec)
    if "head_endpoint" in spec and wait_s > MAJORITY_WAIT_S:
        spec["join_timeout_ms"] = min(wait_s, MAJORITY_WAIT_MAX_S) * 1_000
    node, ready = launch.spawn(spec)
    if not spec["lifeline"]:
        node.detach()
    if ready["warning"]:
        warn(ready["warning"])
    warn(*_ignored_settings(spec, ready))
    if "dashboard_notice" in ready:
        tell(f"Note: {ready['dashboard_notice']}", err=True)
    return node, _describe_started(spec, ready, is_new_head=new, resumes=resumes)


def _describe_started(spec: dict[str, Any], ready: dict[str, Any], is_new_head: bool, resumes: bool) -> dict[str, Any]:
    """The command's answer, from the node's specification and the line with which it reported that it is ready."""
    known = [endpoint.removeprefix("tcp:") for endpoint in ready["gcs_endpoints"] if endpoint.startswith("tcp:")]
    mine = spec.get("head_endpoint", "").removeprefix("tcp:")
    return {
        "head": spec["head"],
        "new_cluster": spec["head"] and not resumes and "head_endpoint" not in spec,
        "resumed": resumes,
        "gcs_dir": spec.get("gcs_dir", ""),
        "waits_as": mine if spec.get("join") and (is_new_head or mine not in known) else "",
        "node_id": ready["node_id"],
        "pid": ready["pid"],
        "cluster_id": ready["cluster_id"],
        "address": ",".join(known),
        "session_dir": ready["session_dir"],
        "session_root": spec["session_root"],
        "token_file": os.path.join(ready["session_dir"], "token"),
        "raylet_endpoint": ready["raylet_endpoint"],
        "gcs_endpoints": ready["gcs_endpoints"],
        "dashboard_url": ready.get("dashboard_url", ""),
        **({"tls_dir": spec["tls_dir"]} if spec["tls_dir"] else {}),
        **({"warning": ready["warning"]} if ready["warning"] else {}),
    }


def _ignored_settings(spec: dict[str, Any], ready: dict[str, Any]) -> list[str]:
    from ftray.base.config import NODE_SETTINGS
    from ftray.raylet.session.ignored_settings import SETTINGS, overruled_settings, unknown_variables

    warnings = list(unknown_variables(os.environ))
    shared = {name: value for name, value in os.environ.items() if name in SETTINGS and name not in NODE_SETTINGS}
    if not spec["head"] and shared:
        from ftray.exceptions import FtrayError
        from ftray.operations.admin.connection import ClusterAddress, ClusterConnection

        cluster = ClusterAddress(tuple(ready["gcs_endpoints"]), bytes.fromhex(spec["token"]), None, spec["tls_dir"])
        with contextlib.suppress(FtrayError, OSError), ClusterConnection(cluster, timeout_s=2.0) as connection:
            warnings += overruled_settings(connection.config(), shared, {})
    return warnings


def _tls_dir_for(spec: dict[str, Any]) -> str:
    """The folder of certificates: the given one, or that of a local node of the cluster that this node joins."""
    joins = spec["address"] or (",".join(spec["heads"]) if spec.get("join") else "")
    return tls_dir_of(next(iter(sessions_at(joins, spec["session_root"])), None) if joins else None)


def _token_for(spec: dict[str, Any], default: str) -> bytes:
    """The cluster's token: FTRAY_TOKEN, that of one of its local nodes, or else the default."""
    text = os.environ.get("FTRAY_TOKEN", "").strip()
    if is_viewer_text(text):
        raise Failure(f"cannot start a node with FTRAY_TOKEN: {VIEWER_REFUSAL}")
    if not text:
        address = spec["address"] or ",".join(spec.get("heads", ()))
        if sessions := sessions_at(address, spec["session_root"]) if address else []:
            text = sessions[0]["token"]
        elif not (text := default or given_token(os.environ)):
            from ftray.cli.launch import TOKEN_REMEDY

            if spec["head"]:
                raise Failure(
                    f"this head needs the cluster's token, which {spec['gcs_dir']} does not have yet",
                    "set FTRAY_TOKEN to the same value on all heads. To generate one for a new cluster: "
                    "python -c 'import secrets; print(secrets.token_hex(32))'",
                )
            remedy = TOKEN_REMEDY + describe_local_clusters(spec["session_root"])
            raise Failure("joining a cluster needs its token, and no node of it runs on this machine", remedy)
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise Failure("FTRAY_TOKEN is not a token: it must be the hexadecimal text of a token file") from None


def _show(answer: dict[str, Any], blocking: bool) -> None:
    kind = "head node of a new cluster" if answer["new_cluster"] else "head node" if answer["head"] else "node"
    click.secho(f"The {kind} is ready: {answer['node_id'][:12]}, process {answer['pid']}.", bold=True)
    lines = [("Use it from Python", 'ftray.init(address="auto")')]
    if answer["address"]:
        options = f"--address {answer['address']}" + (" --tls-dir DIR" if "tls_dir" in answer else "")
        lines.append(("Join another node", f"FTRAY_TOKEN=$(cat TOKEN_FILE) ftray start {options}"))
    if "tls_dir" in answer:
        lines.append(("The TLS folder", f"{answer['tls_dir']} (copy it securely to machines that join)"))
    if answer["waits_as"]:
        at = answer["waits_as"]
        lines.insert(0, ("It has no vote yet", f"ftray heads add {at}, or ftray heads replace OLD {at}"))
    if answer["dashboard_url"]:
        lines.append(("Dashboard", f"{answer['dashboard_url']} (`ftray dashboard` prints a login link)"))
    root = answer["session_root"]
    if root != default_root():
        lines.insert(0, ("First", f"export FTRAY_SESSION_ROOT={root}"))
    if directory := answer["gcs_dir"]:
        what = "Resumed from" if answer["resumed"] else "Its state"
        lines.append((what, f"{directory} (to start afresh, stop the head and delete this folder)"))
    elif answer["head"]:
        lines.append(("Its state", "ends with it, and so does that of durable actors"))
    lines += [
        ("The token file", f"{answer['token_file']} (copy it securely to machines that join)"),
        ("Check its status", "ftray status"),
        ("Logs", os.path.join(answer["session_dir"], "logs")),
        ("Stop it", "Ctrl-C" if blocking else "ftray stop"),
    ]
    for what, how in lines:
        click.echo(f"  {what + ':':<20} {how}")


def _block(spec: dict[str, Any], as_json: bool, wait_s: float, throwaway: bool) -> None:
    """Runs in the foreground until the node exits, or Ctrl-C or SIGTERM stops it."""
    from ftray.raylet.session.spec import OUTLASTS_SIGTERM_VARIABLE

    # PID 1 in a container receives only signals that it handles.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    service_manager = os.environ.pop("NOTIFY_SOCKET", "")  # Not for the programs that tasks start.
    if os.environ.pop(OUTLASTS_SIGTERM_VARIABLE, ""):
        spec["outlasts_sigterm"] = True
    try:
        node, answer = _start(spec, wait_s, throwaway)
    except Failure as failure:
        fail(as_json, failure)
    except KeyboardInterrupt:  # A stop that was asked for is no failure, however early.
        fail(as_json, Failure("the node was stopped before it was ready", exit_code=OK))
    process = node.process
    assert process.stdin is not None
    # Containers and services stop with SIGTERM. Forward it, so that the node drains.
    signal.signal(signal.SIGTERM, lambda signum, frame: process.send_signal(signum))
    try:
        _notify_ready(service_manager)
        if as_json:
            click.echo(json.dumps({"ok": True, **answer}))
        else:
            _show(answer, blocking=True)
        while (child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)) and child.si_pid != process.pid:
            os.waitpid(child.si_pid, 0)  # PID 1 inherits the container's orphans.
    except ChildProcessError:  # The signal handler has reaped the node.
        pass
    except KeyboardInterrupt:
        process.stdin.close()  # the lifeline
    if code := process.wait():
        how = f"by signal {-code}" if code < 0 else f"with exit code {code}"
        log = f"{answer['session_dir']}/logs/raylet.log"
        click.secho(f"Error: the node exited {how}{_stop_reason(log)}; see {log}", err=True, fg="red")
    sys.exit(FAILED if code else 0)


def _notify_ready(address: str) -> None:
    """Tells systemd that a service of `Type=notify` has started."""
    if address:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.sendto(b"READY=1", socket.MSG_DONTWAIT, "\0" + address[1:] if address[0] == "@" else address)


def _stop_reason(log: str) -> str:
    """Why the node stopped, in brackets, if its log says so. A container's log files end with it."""
    _, found, rest = read_tail(log, LOG_TAIL_BYTES).rpartition(" stopping: ")
    return f" ({visible(rest.splitlines()[0])})" if found and rest else ""
