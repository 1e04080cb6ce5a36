"""A library server: a fork server's child that imports libraries, and forks workers that have them.

Role: shell. It forks twice, so that the fork server adopts the worker, and ends and reaps it like any other. The worker
reports its own pid, and runs only if that report has been accepted. So this process may die or hang at any moment.

Rejected: being the workers' parent (its death would end them, or lose their exit status); `CLONE_PARENT` (it skips the
handlers with which the C library, OpenBLAS and jemalloc prepare for a fork).
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time
from functools import partial
from typing import NoReturn

import msgspec

from ftray import system
from ftray.preload import imports, scanning  # noqa: F401 (Each worker would import it.)
from ftray.preload.loading import Loader, UnsafeError
from ftray.raylet.workers.fork_messages import Fork, Forked, Load, Loaded, ServerGone, decode_request, encode, receive
from ftray.raylet.workers.worker_program import WorkerProgram, die_with_parent

PROCESS_NAME = "ftray:libraries"
ADOPTION_POLL_S = 0.0002


class ServerStart(msgspec.Struct):
    """For a server in another interpreter."""

    first: Load
    fd: int
    entry: str
    start_type: str
    kept_fds: tuple[int, ...]


def main(start: ServerStart) -> NoReturn:
    program = WorkerProgram(start.entry, start.start_type, start.kept_fds)
    program.warm_up()
    serve(socket.socket(fileno=start.fd), program, start.first)


def serve(sock: socket.socket, program: WorkerProgram, first: Load) -> NoReturn:
    """Runs until the fork server closes the socket, or the libraries are unusable."""
    system.set_process_name(PROCESS_NAME)
    fork_server_pid, server_id = os.getppid(), first.server_id
    program.call_if_defined("prepare_libraries")
    loader = Loader(first.paths, first.variables, first.has_devices)
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    requests: list[tuple[object, tuple[int, ...]]] = [(first, ())]
    while True:
        for request, fds in requests:
            if isinstance(request, Load):
                if loader.image.is_stale():  # It would mix two versions.
                    _end(sock, ServerGone(server_id, "its libraries have changed on disk", is_stale=True))
                try:
                    sock.send(encode(Loaded(server_id, os.getpid(), loader.load(request.modules))))
                except UnsafeError as error:
                    _end(sock, ServerGone(server_id, f"{error.module} is not preloaded: {error}", error.module))
            elif isinstance(request, Fork):
                program.prepare(request.start)
                attach = partial(_attach, sock, request.worker_id, fork_server_pid, loader.image)
                _fork_twice(program, request, fds, attach)
        poll.poll()
        requests = _read_all(sock)


def _read_all(sock: socket.socket) -> list[tuple[object, tuple[int, ...]]]:
    found: list[tuple[object, tuple[int, ...]]] = []
    while True:
        try:
            data, fds = receive(sock)
        except BlockingIOError:
            return found
        if not data:
            os._exit(0)
        found.append((decode_request(data), fds))


def _end(sock: socket.socket, report: ServerGone) -> NoReturn:
    sock.send(encode(report))
    os._exit(0)


def _fork_twice(program: WorkerProgram, request: Fork, fds: tuple[int, ...], attach: partial[None]) -> None:
    """Raises OSError."""
    sys.stdout.flush()
    sys.stderr.flush()
    if not (pid := os.fork()):
        try:
            parent_pid = os.getpid()
            if not os.fork():
                program.run(request, fds, "", partial(attach, parent_pid))
        finally:
            os._exit(0)
    for fd in fds:
        os.close(fd)
    os.waitpid(pid, 0)


def _attach(sock: socket.socket, worker_id: bytes, fork_server_pid: int, image: imports.Image, parent_pid: int) -> None:
    imports.adopt(image)
    while os.getppid() == parent_pid:
        time.sleep(ADOPTION_POLL_S)
    die_with_parent(fork_server_pid, signal.SIGKILL)
    try:
        sock.send(encode(Forked(worker_id, os.getpid())))
    except OSError:  # The fork server has given up on this one, and forked another.
        os._exit(0)
    sock.close()
