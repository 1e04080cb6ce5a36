"""A library server: a fork server's child that imports libraries, and forks workers that have them.

Role: shell. It forks twice, so that the fork server adopts the worker, and ends and reaps it like any other. The worker
reports its own pid, and runs only if that report has been accepted. So this process may die or hang at any moment.

Rejected: being the workers' parent (its death would end them, or lose their exit status); `CLONE_PARENT` (it skips the
handlers with which the C library, OpenBLAS and jemalloc prepare for a fork).
"""

from __future__ import annotations

import gc
import mmap
import os
import select
import signal
import socket
import sys
from collections import deque
from functools import partial
from typing import NoReturn

import msgspec

from ftray.base import system
from ftray.base.preload import imports, scanning  # noqa: F401 (Each worker would import it.)
from ftray.base.preload.loading import Loader, UnsafeError
from ftray.raylet.workers.fork_messages import Fork, Forked, Load, Loaded, ServerGone, decode_request, encode, receive
from ftray.raylet.workers.worker_program import WorkerProgram, die_with_parent

PROCESS_NAME = "ftray:libraries"
ADOPTION_POLL_S = 0.05
BATCH_MAX = 8
"""The most workers that share one intermediate process. None of them runs before the last is forked."""
SMALL_OBJECT_BYTES_MAX = 512
"""Python keeps objects up to this size in pools, one size to a pool, in steps of 16 bytes."""
FILLERS_MAX = 200_000
_fillers = [b""]


class ServerStart(msgspec.Struct):
    """The start parameters of a server in another interpreter."""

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
    fork_server_pid = os.getppid()
    loader = Loader(first.paths, _enter_job(program, first.assignment), first.named)
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    requests: deque[tuple[object, tuple[int, ...]]] = deque([(first, ())])
    while True:
        if not requests:
            poll.poll()
        requests += _read_all(sock)
        batch: list[tuple[Fork, tuple[int, ...]]] = []
        while requests and len(batch) < BATCH_MAX and isinstance(request := requests[0][0], Fork):
            batch.append((request, requests.popleft()[1]))
        if batch:
            _fork_twice(program, batch, partial(_attach, sock, fork_server_pid, loader.image))
        elif requests and isinstance(request := requests.popleft()[0], Load):
            _load(sock, loader, request)


def _load(sock: socket.socket, loader: Loader, request: Load) -> None:
    if loader.image.is_stale():  # It would mix two versions.
        _end(sock, ServerGone(request.server_id, "its libraries have changed on disk", is_stale=True))
    try:
        skipped = loader.load(request.modules)
    except UnsafeError as error:
        _end(sock, ServerGone(request.server_id, f"{error.module} is not preloaded: {error}", error.module))
    _settle_heap()
    sock.send(encode(Loaded(request.server_id, os.getpid(), skipped)))


def _settle_heap() -> None:
    """Fills the gaps that the imports have left in the heap. A worker would put its objects into them, and copy a page
    for each gap."""
    for size in range(SMALL_OBJECT_BYTES_MAX, 32, -16):
        adjacent = 0
        while adjacent * size < 2 * mmap.PAGESIZE and len(_fillers) < FILLERS_MAX:  # Unused pages have begun then.
            _fillers.append(bytes(size - sys.getsizeof(b"")))
            adjacent = adjacent + 1 if id(_fillers[-1]) - id(_fillers[-2]) == size else 0
    gc.freeze()


def _enter_job(program: WorkerProgram, assignment: bytes) -> dict[str, str]:
    """Enters the workers' directory and returns their variables. The node's own variables and import path are put back,
    since each worker derives its own from them."""
    environ = dict(os.environ)
    path = sys.path[:]
    program.call_if_defined("prepare_libraries", assignment)
    found = dict(os.environ)
    os.environ.clear()
    os.environ.update(environ)
    sys.path[:] = path
    return found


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


def _fork_twice(program: WorkerProgram, batch: list[tuple[Fork, tuple[int, ...]]], attach: partial[None]) -> None:
    """Raises OSError."""
    program.prepare(batch[0][0].start)
    sys.stdout.flush()
    sys.stderr.flush()
    if not (pid := os.fork()):
        try:
            parent_pid = os.getpid()
            for request, fds in batch:
                if not os.fork():
                    program.run(request, fds, "", partial(attach, request.worker_id, parent_pid))
        finally:
            os._exit(0)
    for _, fds in batch:
        for fd in fds:
            os.close(fd)
    os.waitpid(pid, 0)


def _await_adoption(parent_pid: int) -> None:
    """SIGCHLD tells of the parent's exit here, because it is ignored if it comes late."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGCHLD,))
    system.set_parent_death_signal(signal.SIGCHLD)
    while os.getppid() == parent_pid:
        signal.sigtimedwait((signal.SIGCHLD,), ADOPTION_POLL_S)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGCHLD,))


def _attach(sock: socket.socket, fork_server_pid: int, image: imports.Image, worker_id: bytes, parent_pid: int) -> None:
    imports.adopt(image)
    _await_adoption(parent_pid)
    die_with_parent(fork_server_pid, signal.SIGKILL)
    try:
        sock.send(encode(Forked(worker_id, os.getpid())))
    except OSError:  # The fork server has given up on this one, and forked another.
        os._exit(0)
    sock.close()
