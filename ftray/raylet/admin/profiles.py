"""Answers the queries `stack` and `profile`, with py-spy.

Role: shell, in service tasks. py-spy runs below a helper process (`spy.py`), which ends with its task or its node. A
profile's task ends with its client's link.

Rules:
- A query names drivers and workers by id. Only their processes and subprocesses are read, never a pid from a client.
- A process that answers gives its own stack, because only it can see suspended coroutines. py-spy reads the others and
  subprocesses. If it cannot, a worker is asked by a signal (`stacks.py`).
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import sysconfig
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from ftray.base import system
from ftray.base.wire.node_queries import TakeProfile
from ftray.base.wire.process_queries import AllowProfiling
from ftray.base.wire.profiles import FINISH_S
from ftray.base.wire.reactor import Link
from ftray.base.wire.signals import PTRACE_SCOPE
from ftray.base.wire.text import visible
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.stacks import dump_stack
from ftray.raylet.base.clients import Client
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import BUSY, Reply

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Profile, Threads

PROFILES_MAX = 4
"""How many may run at once on a node."""
DUMPS_MAX = 32
"""How many processes py-spy reads for one query of stacks."""
DUMP_TIMEOUT_S = 3.0
ALLOW_MS = 300.0
RESULT_BYTES_MAX = 32 << 20
FOREIGN = "it runs in another container or on another machine than its node: run py-spy there"
_SCRIPT = os.path.join(os.path.dirname(__file__), "spy.py")


def is_own_process(client: Client) -> bool:
    """Whether the pid that a client has stated is its own, as this node sees pids."""
    if not system.owns_interpreter:  # A simulated pid is some other real process.
        return False
    try:
        credentials = client.link.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    except OSError, AttributeError:
        return False
    return bool(struct.unpack("3i", credentials)[0] == client.pid > 0)


def _ptrace_scope() -> str:
    with contextlib.suppress(OSError):
        return (system.read_kernel_file(PTRACE_SCOPE) or "").strip()
    return ""


async def run_spy(targets: list[dict[str, Any]], timeout_s: float, **options: Any) -> bytes:
    """The helper's JSON. When this returns or is cancelled, no py-spy is left. Raises ValueError."""
    folders = [os.path.dirname(sys.executable), sysconfig.get_path("scripts")]
    folders.append(sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")))
    request = {"targets": targets, "timeout_s": timeout_s, "folders": folders, "scope": _ptrace_scope(), **options}
    try:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-I", "-S", _SCRIPT, json.dumps(request)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
            cwd="/",
        )
    except (OSError, RuntimeError) as error:
        raise ValueError(f"py-spy cannot be started: {error}") from None
    assert process.stdin is not None and process.stdout is not None
    output = bytearray()
    try:
        with trio.move_on_after(timeout_s + FINISH_S / 2):
            async for data in process.stdout:
                output += data
                if len(output) > RESULT_BYTES_MAX:
                    raise ValueError(f"the profile is over {RESULT_BYTES_MAX >> 20} MiB: choose a shorter duration")
            await process.wait()
    finally:
        with trio.CancelScope(shield=True):
            await process.stdin.aclose()
            await process.stdout.aclose()
            with trio.move_on_after(0.5):  # It reaps its children if it can.
                await process.wait()
            process.kill()
            await process.wait()
    if process.returncode:
        raise ValueError("py-spy's helper has failed or timed out: see the node's log, and try again")
    return bytes(output)


def _as_dump(threads: list[Any]) -> str:
    """In the format of the signal's dump, whose names of functions are not qualified."""
    lines = []
    for name, frames in threads:
        lines.append(f"Thread {visible(name)} (most recent call first):")
        for function, file, line in frames:
            lines.append(f'  File "{visible(file)}", line {line} in {visible(function.rpartition(".")[2])}')
        lines.append("")
    return "\n".join(lines)


async def _record(request: TakeProfile, clients: list[Client]) -> Profile:
    own = [client for client in clients if not client.gone and is_own_process(client)]
    refused = {x.worker_id.hex(): "the process has ended" if x.gone else FOREIGN for x in clients if x not in own}
    # A driver's subprocesses may include its node.
    targets = [{"pid": client.pid, "subprocesses": not client.driver} for client in own]
    options = {"duration_s": request.duration_s, "rate_hz": request.rate_hz, "idle": request.idle}
    results = await run_spy(targets, request.duration_s + FINISH_S / 2, **options) if own else b"[]"
    processes = [{"worker_id": client.worker_id.hex(), "pid": client.pid} for client in own]
    return {"processes": processes, "results": msgspec.Raw(results), "refused": refused}


async def _add_silent(
    silent: list[Client], results: dict[int, dict[str, Any]], found: dict[bytes, dict[str, Any]]
) -> None:
    """Adds the dumps of processes that did not answer: from py-spy's `results`, or else by a signal."""

    async def by_signal(client: Client) -> None:
        found[client.worker_id] |= {"dump": await dump_stack(client.pid), "dumped_by": "signal"}

    async with trio.open_nursery() as nursery:
        for client in silent:
            result = results.get(client.pid, {} if is_own_process(client) else {"error": FOREIGN})
            if result.get("threads"):
                found[client.worker_id] |= {"dump": _as_dump(result["threads"]), "dumped_by": "py-spy"}
                continue
            found[client.worker_id]["dump_error"] = result.get("error", "")
            if not client.driver:
                nursery.start_soon(by_signal, client)


class Profiles:
    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._running: dict[trio.CancelScope, Link] = {}
        self._dumping = trio.CapacityLimiter(2)

    # --- profiles -----------------------------------------------------------------------------------------------------

    def on_profile(self, query: Query[TakeProfile]) -> None:
        """Raises ValueError if too many profiles run."""
        if len(self._running) >= PROFILES_MAX:
            raise ValueError(f"the node is already taking {PROFILES_MAX} profiles: try again when one has ended")
        scope = trio.CancelScope()
        self._running[scope] = query.link
        clients = [
            client for client in self._node.clients.by_id.values() if client.worker_id.hex() in query.arguments.ids
        ]
        # Workers have allowed it when they started. A driver does so only if it is to be profiled.
        drivers = [x for x in clients if x.driver and is_own_process(x)] if _ptrace_scope() == "1" else []
        start = partial(self._node.services.start, self._profile, scope, query, clients)
        self._node.queries.ask(drivers, AllowProfiling(), ALLOW_MS, lambda replies: start())

    def on_disconnected(self, link: Link) -> None:
        for scope, its_link in self._running.items():
            if its_link is link:
                scope.cancel()

    async def _profile(self, scope: trio.CancelScope, query: Query[TakeProfile], clients: list[Client]) -> None:
        try:
            with scope:
                await query.reply_from_task(self._node.services, _record(query.arguments, clients))
        finally:
            del self._running[scope]

    # --- stacks -------------------------------------------------------------------------------------------------------

    async def dumps(self, replies: list[Reply[Threads]]) -> dict[bytes, dict[str, Any]]:
        """The keys to add to each worker's row: the `dump` of a silent process, and the dumps of `subprocesses`."""
        clients = {
            x.worker_id: x for each in replies if (x := self._node.clients.by_id.get(each.worker_id)) is not None
        }
        silent = [clients[each.worker_id] for each in replies if each.error == BUSY and each.worker_id in clients]
        workers = [client for client in clients.values() if not client.driver]
        with contextlib.suppress(OSError):
            self._node.memory.find_subprocesses()
        known = {client.pid for client in self._node.clients.by_id.values()}
        children = [(x, pid) for x in workers for pid in self._node.memory.subprocesses(x.pid) if pid not in known]
        pids = [*(client.pid for client in silent if is_own_process(client)), *(pid for _, pid in children)]
        results = await self._read(pids[:DUMPS_MAX])
        found: dict[bytes, dict[str, Any]] = {worker_id: {"subprocesses": []} for worker_id in clients}
        for client, pid in children:
            if threads := results.get(pid, {}).get("threads"):  # It need not be a Python program.
                found[client.worker_id]["subprocesses"].append({"pid": pid, "dump": _as_dump(threads)})

        await _add_silent(silent, results, found)
        return found

    async def _read(self, pids: list[int]) -> dict[int, dict[str, Any]]:
        if not pids:
            return {}
        error = "py-spy is busy with other queries on this node: try again"
        with trio.move_on_after(DUMP_TIMEOUT_S + 1):
            async with self._dumping:
                try:
                    output = await run_spy([{"pid": pid} for pid in pids], DUMP_TIMEOUT_S, duration_s=0)
                    return dict(zip(pids, json.loads(output)))
                except ValueError as failure:
                    error = str(failure)
        return {pid: {"error": error} for pid in pids}
