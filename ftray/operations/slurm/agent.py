"""The task that `ftray slurm run` starts on each node: it runs one node, for as long as its stdin is open.

Role: shell. It talks to `cluster.py` in lines of JSON through srun's stdin and stdout, so that neither a shared file
nor a known port is needed.

1. It reads the `Plan`.
2. A head reserves a free port, and reports `listening`.
3. It reads the addresses of all heads, starts the node, and reports `ready`.
4. It reports `ended` last: after a failure, the node's exit, or the end of stdin.

Slurm warns of a preemption with SIGTERM to the steps alone. So the agent reports that signal like the other warnings,
and its node stays for the program to save its state.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import socket
import threading
from typing import BinaryIO, Literal

import msgspec

from ftray.base.wire.endpoints import family_of, tcp_endpoint
from ftray.exceptions import FtrayError
from ftray.operations.slurm.commands import SlurmError
from ftray.operations.slurm.node import WARNINGS, Node, session_root
from ftray.raylet.session.own_address import listen_address

NODE_LABEL = "ftray.io/slurm-node"
REPORT_PREFIX = b"ftray-agent "
REPORT_TEXT_BYTES_MAX = 800
"""srun keeps a line whole up to 1,024 bytes."""


class Plan(msgspec.Struct, kw_only=True, frozen=True):
    """What all agents are told."""

    heads: list[str]
    options: dict[str, list[str]]
    """Options of `ftray start`, by Slurm's node name."""
    labels: dict[str, str] = {}
    interface: str | None = None
    temp_dir: str | None = None
    log_dir: str | None = None


class Report(msgspec.Struct, frozen=True):
    node: str
    event: Literal["listening", "ready", "signalled", "saving", "ended"]
    text: str = ""
    """The detail of the event: the head's address, the session root, the signal's number, or the cause of a failure."""


def _report(report: Report) -> None:
    text = report.text.encode(errors="replace")[:REPORT_TEXT_BYTES_MAX].decode(errors="ignore")
    with contextlib.suppress(OSError):  # srun is gone.
        os.write(1, REPORT_PREFIX + msgspec.json.encode(msgspec.structs.replace(report, text=text)) + b"\n")


def _interface_address(name: str) -> str:
    import psutil

    interfaces = psutil.net_if_addrs()
    for family in (socket.AF_INET, socket.AF_INET6):
        for each in interfaces.get(name, ()):
            if each.family == family and "%" not in each.address:
                return str(each.address)
    raise SlurmError(f"--interface {name} has no address here; the interfaces are {', '.join(sorted(interfaces))}")


def _reserve_port(host: str) -> socket.socket:
    """Reserves a free port. While this socket is open, the kernel gives its port to no one who asks for a free one. The
    head can still listen there."""
    try:
        address = listen_address(host)
        held = socket.socket(family_of(address), socket.SOCK_STREAM)
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind((address, 0))
    except OSError as error:
        raise SlurmError(f"cannot listen on {host}: {error.strerror}; select a network with --interface") from None
    return held


def _serve(name: str, orders: BinaryIO, cleanup: contextlib.ExitStack) -> str:
    """Returns why the node failed, or ''. Raises FtrayError."""
    if not (line := orders.readline()):
        return ""
    plan = msgspec.json.decode(line, type=Plan)
    root = cleanup.enter_context(session_root(plan.temp_dir))
    host = _interface_address(plan.interface) if plan.interface else socket.gethostname()
    arguments = ["start", "--block", f"--labels={json.dumps({**plan.labels, NODE_LABEL: name})}"]
    if name in plan.heads:
        port = cleanup.enter_context(_reserve_port(host)).getsockname()[1]
        arguments += ["--head", "--throwaway", f"--port={port}"]
        _report(Report(name, "listening", tcp_endpoint(host, port).removeprefix("tcp:")))
    if name in plan.heads or plan.interface:
        arguments.append(f"--host={host}")
    if not (heads := orders.readline().decode().strip()):
        return ""
    if name not in plan.heads:
        arguments.append(f"--address={heads}")
    elif len(plan.heads) > 1:
        arguments.append(f"--heads={heads}")
    if cpus := os.environ.get("SLURM_CPUS_ON_NODE"):
        arguments.append(f"--num-cpus={cpus}")

    outcomes: queue.SimpleQueue[str] = queue.SimpleQueue()
    node = Node([*arguments, *plan.options[name]], root, outlasts_sigterm=True)
    signal.signal(signal.SIGTERM, lambda signum, frame: _report(Report(name, "signalled", str(signum))))
    if plan.log_dir:
        cleanup.callback(node.save_logs, os.path.join(plan.log_dir, name))
    files_dir = os.path.abspath(f"ftray-files-{os.environ['SLURM_JOB_ID']}")
    cleanup.callback(node.move_job_files, files_dir, lambda: _report(Report(name, "saving")))
    cleanup.callback(node.stop)

    def watch_node() -> None:
        try:
            node.wait_until_ready()
        except SlurmError as error:
            outcomes.put(str(error))
            return
        _report(Report(name, "ready", root))
        outcomes.put("its node process died" if node.process.wait() else "")

    def watch_orders() -> None:
        orders.read()
        outcomes.put("")

    for watch in (watch_node, watch_orders):
        threading.Thread(target=watch, daemon=True).start()
    return outcomes.get()


def main() -> None:
    name = os.environ["SLURMD_NODENAME"]
    for signum in WARNINGS:
        signal.signal(signum, lambda signum, frame: _report(Report(name, "signalled", str(signum))))
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, signal.default_int_handler)
    failure = ""
    with contextlib.ExitStack() as cleanup:
        try:
            failure = _serve(name, open(0, "rb", closefd=False), cleanup)
        except FtrayError as error:
            failure = str(error)
        except KeyboardInterrupt:
            pass
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, signal.SIG_IGN)
    _report(Report(name, "ended", failure))
