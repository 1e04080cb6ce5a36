"""Starts and stops the heads of `ftray up` on this machine.

Role: shell. Each is started by `ftray start --head`, all at once, since a head is ready only with a majority.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

from ftray.autoscaler.cluster_file import Head
from ftray.base.wire.endpoints import normal_host, split_address, split_advertised, tcp_endpoint
from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE
from ftray.cli import launch
from ftray.cli.output import Failure
from ftray.cli.start import DEFAULT_PORT
from ftray.cli.stop import stop_sessions
from ftray.cli.up_record import Record
from ftray.cluster_utils import free_ports
from ftray.raylet.session.launcher import python_command
from ftray.raylet.session.own_address import ANYWHERE, default_route_address


def choose_endpoints(head: Head) -> list[str]:
    """Where the heads of a new cluster will be. Raises Failure if they cannot listen there."""
    first = DEFAULT_PORT if head.port is None else head.port
    ports = list(range(first, first + head.count)) if first else free_ports(head.count)
    for port in ports:
        try:
            launch.check_port_free(head.host, port)
        except Failure as failure:
            raise Failure(
                failure.message, "change host or port in the file's [head]; port = 0 takes free ones"
            ) from None
    host = split_advertised(head.advertise)[0] if head.advertise else head.host
    if normal_host(host) in ANYWHERE:
        host = default_route_address(host != "0.0.0.0")
    return [tcp_endpoint(host, port) for port in ports]


def start_missing(root: str, record: Record) -> int:
    """Starts the heads that do not run, and returns how many. Raises Failure."""
    running = record.running_heads(root)
    environment = {**os.environ, "FTRAY_TOKEN": record.token, TLS_DIR_VARIABLE: record.head.tls_dir or ""}
    processes = [
        subprocess.Popen(
            [*python_command("ftray.cli"), *_arguments(root, record, index)],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        for index in range(record.head.count)
        if index not in running
    ]
    with ThreadPoolExecutor(len(record.endpoints)) as pool:
        try:
            for done in as_completed([pool.submit(_wait, each) for each in processes]):
                done.result()
        finally:
            for process in processes:  # The others would wait for a majority.
                process.send_signal(signal.SIGINT)
    return len(processes)


def stop_all(root: str, record: Record) -> list[dict[str, Any]]:
    """Stops the heads that run, and describes them. Raises Failure."""
    heads = list(record.running_heads(root).values())
    with contextlib.suppress(Failure):
        return stop_sessions(heads, force=False)
    return stop_sessions(heads, force=True)


def _arguments(root: str, record: Record, index: int) -> list[str]:
    head = record.head
    host, port = split_address(record.endpoints[index])
    options = {
        "session-root": root,
        "host": head.host,
        "port": port,
        "num-cpus": head.num_cpus,
        "heads": record.address if head.count > 1 else None,
        "advertise": record.endpoints[index].removeprefix("tcp:") if host != normal_host(head.host) else None,
        "gcs-dir": record.gcs_dir(root, index),
        "object-store-memory": head.object_store_memory,
        "include-dashboard": head.dashboard,
        "dashboard-host": head.dashboard_host,
        "dashboard-port": head.dashboard_port and head.dashboard_port + index,
    }
    return ["start", "--head", "--json", *(f"--{key}={value}" for key, value in options.items() if value is not None)]


def _wait(process: subprocess.Popen[str]) -> None:
    output, errors = process.communicate()
    if process.returncode:
        try:
            answer = json.loads(output)
        except ValueError:
            answer = {"error": errors.strip() or f"exit code {process.returncode}", "remedy": ""}
        raise Failure(f"a head did not start: {answer['error']}", answer["remedy"])
