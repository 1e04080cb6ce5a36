"""`ftray stop`: stops this machine's nodes from `ftray start`.

Role: shell. A node gets a signal and time to stop its workers; `--force` kills it. Nodes from `ftray.init()` belong to
their program and are skipped.

If the cluster survives without these nodes, they drain first (SIGTERM). If most of its heads are here, it ends with
them, and they stop at once (SIGINT).

Rules: only nodes of live sessions under the root are signalled, never those of another container or machine that shares
it. Nodes that drain stop before heads. If the cluster ends, all stop together: work that moved from one to the next
would spend its restarts.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from typing import Any

import click

from ftray.cli.confirmation import confirm, yes_option
from ftray.cli.options import address_option_with, prints_answer, session_root_option
from ftray.cli.output import NOT_FOUND, USAGE, Failure, warn
from ftray.raylet.session.addresses import started_by_cli
from ftray.raylet.session.dir_lock import State
from ftray.raylet.session.folders import clean_session, default_root, find_sessions, send_signal

STOP_TIMEOUT_S = 15.0
"""How long a node may take to exit, after its time to drain."""
KILL_TIMEOUT_S = 5.0
POLL_S = 0.01


def show(answer: dict[str, Any]) -> None:
    warn(*answer.get("warnings", ()))
    for row in answer["stopped"]:
        kind = "head node" if row["head"] else "node"
        click.echo(f"Stopped {kind} {row['node_id'][:12]}, process {row['pid']}.")
        if row["gcs_dir"]:
            click.echo(f"  Its state stays in {row['gcs_dir']}: the command that started it resumes from there.")


@click.command("stop")
@click.option("--force", is_flag=True, help="Kill the nodes (SIGKILL) instead of stopping them gracefully.")
@yes_option
@address_option_with("Stop only this cluster's nodes.  [default: FTRAY_ADDRESS, or those of all clusters]")
@session_root_option
@prints_answer(show)
def command(force: bool, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Stop the nodes that `ftray start` left running on this machine, with all their workers.

    A node stops gracefully, workers first. It may take a few seconds (stop_drain_ms) to transfer anything that programs
    on other machines need; `ftray drain` allows more time. Nodes from ftray.init() are skipped: they end with their
    program. If an autoscaler's heads stop, so do its local machines; `ftray down` also removes those of other
    providers.

    \b
    Examples:
      ftray stop
      ftray stop --address 127.0.0.1:6380   # only the nodes of this cluster
      ftray stop --force          # for an unresponsive node
      ftray stop --json           # {"ok": true, "stopped": [{"pid": 4711, ...}]}

    \b
    Exit codes:
      0  all of them have stopped
      1  some did not stop; the message names them
      3  none was running
    """
    return stop_nodes(force, address, session_root)


def stop_nodes(
    force: bool, address: str | None, session_root: str | None, asks: bool = True, grace_s: float | None = None
) -> dict[str, Any]:
    """The command's answer. With `grace_s`, nodes that take longer are killed. Raises Failure."""
    from ftray.cli.find import cluster_id_at, describe, names_cluster, origin_of

    if address == "":  # An unset shell variable must not select all clusters.
        raise Failure("--address is empty", exit_code=USAGE)
    where = session_root or default_root()
    sessions = _started(where, State.HERE)
    if not sessions:
        others = "the sessions there belong to another container or machine: run `ftray stop` there"
        raise Failure(
            f"no node started by `ftray start` runs on this machine (looked in {where})",
            others if _started(where, State.ELSEWHERE) else "",
            NOT_FOUND,
        )
    if address and names_cluster(address):
        cluster_id = cluster_id_at(where, address)
        if not (sessions := [each for each in sessions if each["cluster_id"] == cluster_id]):
            raise Failure(
                f"no node started by `ftray start` on this machine belongs to the cluster at {address}"
                + origin_of(address),
                "nodes of other clusters run here: `ftray stop --address local` stops them all",
                NOT_FOUND,
            )
    clusters: dict[str, list[dict[str, Any]]] = {}
    for session in sessions:
        clusters.setdefault(session.get("cluster_id", ""), []).append(session)
    if asks:
        confirm(*(f"{_action(each, force)} of {describe(each[0])}{origin_of(address)}." for each in clusters.values()))
    stopped = stop_sessions(sessions, force, grace_s)
    ended = {each["cluster_id"] for each in sessions if each.get("head") and _how(each, sessions) == signal.SIGINT}
    return {"stopped": stopped, **_after_autoscaler(where, ended)}


def _action(sessions: list[dict[str, Any]], force: bool) -> str:
    heads = sum(bool(each.get("head")) for each in sessions)
    counts = [(heads, "head"), (len(sessions) - heads, "other node" if heads else "node")]
    nodes = " and ".join(f"{count} {kind}{'s' if count > 1 else ''}" for count, kind in counts if count)
    return f"{'Kill' if force else 'Stop'} {nodes}"


def _after_autoscaler(root: str, ended: set[str]) -> dict[str, Any]:
    """Ends the local machines that an autoscaler launched until its heads stopped, and warns of other providers'."""
    if not any(os.path.isdir(os.path.join(root, name)) for name in ("machines", "clusters")):
        return {}
    from ftray.autoscaler.teardown import terminate_local
    from ftray.cli import up_record

    for cluster_id in ended:
        terminate_local(root, cluster_id)
    warnings = []
    for name in up_record.names(root):
        with contextlib.suppress(Failure):  # A damaged record must not fail the stop.
            record = up_record.load(root, name)
            if record is not None and record.cluster_id in ended and record.spec.provider != "local":
                warnings.append(
                    f"{record.spec.provider} may still run machines: remove them with `ftray down -n {name}`"
                )
    return {"warnings": warnings} if warnings else {}


def stop_sessions(sessions: list[dict[str, Any]], force: bool, grace_s: float | None = None) -> list[dict[str, Any]]:
    """Stops the nodes of these sessions, and describes them. Raises Failure."""
    stopped: list[dict[str, Any]] = []
    left: list[dict[str, Any]] = []
    signals = [(session, signal.SIGKILL if force else _how(session, sessions)) for session in sessions]
    draining = [each for each in signals if each[1] is signal.SIGTERM and not each[0].get("head")]
    for group in (draining, [each for each in signals if each not in draining]):
        nodes = [(session, _signal(session, signum)) for session, signum in group]
        graceful_s = STOP_TIMEOUT_S + max((each.get("stop_drain_ms", 0) for each, _ in group), default=0) / 1000
        deadline = time.monotonic() + (KILL_TIMEOUT_S if force else graceful_s if grace_s is None else grace_s)
        for session, node in sorted(nodes, key=lambda each: bool(each[0].get("head"))):
            ended = _in_time(node, deadline)
            if not (ended or force or grace_s is None):
                stopped += stop_sessions([session], force=True)
                continue
            row = {"pid": session["pid"], "node_id": session.get("node_id", ""), "head": bool(session.get("head"))}
            folders = {"session_dir": session["session_dir"], "gcs_dir": session.get("gcs_dir", "")}
            (stopped if ended else left).append(row | folders)
            if force and ended:
                clean_session(session["session_dir"])
    if left:
        pids = ", ".join(str(row["pid"]) for row in left)
        remedy = "" if force else "run `ftray stop --force` to kill them"
        raise Failure(f"these nodes have not stopped: {pids}", remedy, stopped=stopped, left=left)
    return stopped


def _how(session: dict[str, Any], stopped: list[dict[str, Any]]) -> signal.Signals:
    """Chooses the signal for a node, given all nodes being stopped."""
    heads = sum(bool(each.get("head")) and each.get("cluster_id") == session.get("cluster_id") for each in stopped)
    addresses = sum(endpoint.startswith("tcp:") for endpoint in session.get("gcs_endpoints", ()))
    return signal.SIGINT if 2 * heads >= min(addresses, session.get("head_count", addresses)) else signal.SIGTERM


def _signal(session: dict[str, Any], signum: int) -> Callable[[], bool]:
    """Signals the session's node. Returns a function that checks whether it has exited."""
    try:
        return send_signal(session, signum)
    except ProcessLookupError:
        return lambda: True
    except PermissionError as error:
        raise Failure(f"cannot stop process {session['pid']}: {error.strerror}") from None


def _in_time(has_ended: Callable[[], bool], deadline: float) -> bool:
    while not has_ended():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def _started(root: str, state: State) -> list[dict[str, Any]]:
    return [session for session in find_sessions(root, state) if started_by_cli(session)]
