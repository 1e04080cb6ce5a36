"""The programs of the suite `client`, and their driver, which starts a head and the link to it.

Role: shell, standard library only. All that it starts ends with the benchmark's child.
"""

from __future__ import annotations

import importlib
import itertools
import os
import secrets
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.processes import CPUS
from benchmarks.protocol import Recorder, Request, load

HOST = "127.0.0.1"
TRANSFER_BYTES = 100_000_000
START_TIMEOUT_S = 60.0
SETTLE_S = 2.0
"""A head that has just started still imports for its workers."""


class Far(NamedTuple):
    """The other end of the link. Without an `api` it is a bare socket."""

    api: Any
    port: int
    scale: float
    connect_s: float = 0.0


def drive(request: Request, recorder: Recorder) -> None:
    port = _start_socket_server() if request.system == "socket" else _start_head(request.system)
    link = [Path(__file__).with_name("link.py"), port, request.settings["rtt_ms"], request.settings["mbit_per_s"]]
    process = subprocess.Popen([sys.executable, "-P", *map(str, link)], stdout=subprocess.PIPE)
    assert process.stdout is not None
    far = Far(None, int(process.stdout.readline()), request.scale)
    if request.system != "socket":
        api = importlib.import_module(request.system)
        started_s = time.perf_counter()
        api.init(f"{request.system}://{HOST}:{far.port}")
        far = far._replace(api=api, connect_s=time.perf_counter() - started_s)
    program = load(request.program)
    recorder.take(program(far) for _ in itertools.count())
    if far.api is not None:
        far.api.shutdown()


def _start_head(system: str) -> int:
    with socket.create_server((HOST, 0)) as probe:
        port: int = probe.getsockname()[1]
    os.environ.update(FTRAY_TOKEN=secrets.token_hex(32), FTRAY_INCLUDE_DASHBOARD="0")
    if system == "ray":
        command = f"ray.scripts.scripts start --ray-client-server-port {port} --port 0 --include-dashboard false"
    else:
        command = f"ftray.cli start --throwaway --host {HOST} --port {port}"
    options = ["--head", "--num-cpus", str(CPUS), "--object-store-memory", str(1 << 30)]
    subprocess.run([sys.executable, "-m", *command.split(), *options], check=True, stdout=subprocess.DEVNULL)
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        time.sleep(SETTLE_S)
        with socket.socket() as probe:
            if probe.connect_ex((HOST, port)) == 0:
                return port
    raise TimeoutError(f"the head of {system} does not listen for clients")


def _start_socket_server() -> int:
    """Each request is a line with the number of bytes to read, and then to send."""
    listener = socket.create_server((HOST, 0))

    def serve() -> None:
        while True:
            with listener.accept()[0] as sock, sock.makefile("rb") as file:
                for line in file:
                    incoming, outgoing = map(int, line.split())
                    file.read(incoming)
                    sock.sendall(bytes(outgoing))

    threading.Thread(target=serve, daemon=True).start()
    return int(listener.getsockname()[1])


def _socket_rate(far: Far, upload_bytes: int, download_bytes: int) -> float:
    with socket.create_connection((HOST, far.port)) as sock, sock.makefile("rb") as file:
        sock.sendall(b"0 1\n")
        file.read(1)
        started_s = time.perf_counter()
        sock.sendall(f"{upload_bytes} {download_bytes}\n".encode())
        sock.sendall(bytes(upload_bytes))
        assert len(file.read(download_bytes)) == download_bytes
        return _rate(upload_bytes + download_bytes, started_s)


def _rate(size_bytes: int, started_s: float) -> float:
    return size_bytes / 1e6 / (time.perf_counter() - started_s)


def _warm_task(api: Any) -> Any:
    task = api.remote(lambda x: x + 1)
    api.get([task.remote(x) for x in range(20)])
    return task


def connect(far: Far) -> float:
    return far.connect_s


def call(far: Far) -> float:
    task = _warm_task(far.api)
    count = 10
    started_s = time.perf_counter()
    for x in range(count):
        assert far.api.get(task.remote(x)) == x + 1
    return (time.perf_counter() - started_s) * 1000 / count


def tasks(far: Far) -> float:
    task = _warm_task(far.api)
    count = int(10_000 * far.scale)
    started_s = time.perf_counter()
    assert far.api.get([task.remote(x) for x in range(count)]) == list(range(1, count + 1))
    return time.perf_counter() - started_s


def upload(far: Far) -> float:
    """At this size, `put` returns when the value is in the cluster's store."""
    size_bytes = int(TRANSFER_BYTES * far.scale)
    if far.api is None:
        return _socket_rate(far, size_bytes, 1)
    data = b"x" * size_bytes
    started_s = time.perf_counter()
    ref = far.api.put(data)
    rate = _rate(size_bytes, started_s)
    assert far.api.get(far.api.remote(lambda value: len(value)).remote(ref)) == size_bytes
    return rate


def download(far: Far) -> float:
    size_bytes = int(TRANSFER_BYTES * far.scale)
    if far.api is None:
        return _socket_rate(far, 0, size_bytes)
    ref = far.api.remote(lambda: b"x" * size_bytes).remote()
    far.api.wait([ref])
    started_s = time.perf_counter()
    value = far.api.get(ref)
    rate = _rate(size_bytes, started_s)
    assert value.count(b"x") == size_bytes
    return rate
