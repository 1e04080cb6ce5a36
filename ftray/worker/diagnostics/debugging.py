"""`breakpoint()` in tasks and actors: `pdb` waits for `ftray debug` to attach.

Role: shell, in workers. `pdb.Pdb` is replaced by `TaskPdb` on import, which covers `breakpoint()`, `pdb.set_trace()`
and `pdb.post_mortem()`. Its I/O uses a socket in the session folder that only the same user can open:

    worker: one line of JSON about the breakpoint
    client: ATTACH to attach, anything else to disconnect
    worker: text; ASK when it wants a line
    client: the line; and so on, until the worker closes

Rules: the task stays paused without a client, and a client may detach and reattach. Once the program continues
untraced, the client is released for the next breakpoint. Cancelling the task ends the debugger. `pdb` skips the
runtime's frames, and stops tracing when the program returns into them.

Rejected: an error (a worker has no terminal, but the user has); the driver's terminal (its main thread is probably
blocked in `get`, and the program may read from it).
"""

from __future__ import annotations

import dis
import json
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any

from ftray.owner.shell.runtime.context import current_task

if TYPE_CHECKING:
    from pdb import Pdb
else:
    Pdb = object

ASK = b"\x05"
ATTACH = b"attach\n"
SOCKETS = "b-*.sock"
"""Names of the sockets at which breakpoints wait."""
REPLAY_CHARS = 2_000
"""How much recent output is replayed to a client that attaches."""
_PAUSES = (dis.opmap["YIELD_VALUE"], dis.opmap["RESUME"])
"""Opcodes at which a frame is suspended."""


class Terminal:
    """stdin and stdout of a debugger."""

    encoding = "utf-8"

    def __init__(self, socket_dir: str) -> None:
        self._socket_dir = socket_dir
        self._peer: socket.socket | None = None
        self._lines: Any = None
        self._recent_output = ""
        self.where = ""

    def write(self, text: str) -> int:
        """Sends text to the client, and keeps it for a later one."""
        self._recent_output = (self._recent_output + text)[-REPLAY_CHARS:]
        if self._peer is not None:
            self._send(text.encode("utf-8", "replace").replace(ASK, b""))
        return len(text)

    def flush(self) -> None:
        pass

    def readline(self) -> str:
        """Reads a line, waiting for a client if necessary."""
        while True:
            try:
                if self._peer is None:
                    self._wait_for_client()
                self._send(ASK)
                line: bytes = self._lines.readline() if self._peer is not None else b""
            except KeyboardInterrupt:  # the task is being cancelled
                return "quit\n"
            except OSError:
                line = b""
            if line.endswith(b"\n"):
                self._recent_output = ""
                return line.decode("utf-8", "replace")
            self.release()

    def release(self) -> None:
        """Disconnects the client."""
        peer, self._peer = self._peer, None
        if peer is not None:
            self._lines.close()
            peer.close()

    def _send(self, data: bytes) -> None:
        try:
            if self._peer is not None:
                self._peer.sendall(data)
        except OSError:
            self.release()

    def _wait_for_client(self) -> None:
        path = os.path.join(self._socket_dir, SOCKETS.replace("*", f"{os.getpid()}-{threading.get_native_id()}"))
        context = current_task.get()
        info = {
            "pid": os.getpid(),
            "name": context.function_name if context is not None else "",
            "where": self.where,
            "since": time.time(),
        }
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(path)
            try:
                listener.listen(4)
                print(f"a breakpoint waits at {self.where}: run `ftray debug` in another terminal", file=sys.stderr)
                while self._peer is None:
                    self._offer(listener.accept()[0], info)
            finally:
                os.unlink(path)
        self._send(self._recent_output.encode("utf-8", "replace"))

    def _offer(self, peer: socket.socket, info: dict[str, Any]) -> None:
        """Describes the breakpoint to a client, which may attach."""
        try:
            _, user, _ = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user in (0, os.geteuid()):
                peer.sendall(json.dumps(info).encode() + b"\n")
                lines = peer.makefile("rb")
                if lines.readline() == ATTACH:
                    self._peer = peer
                    self._lines = lines
                    return
        except OSError:
            pass
        peer.close()


def _is_in(frame: FrameType | None, *packages: str) -> bool:
    return frame is not None and f"{frame.f_globals.get('__name__', '')}.".startswith(packages)


def _has_ended(frame: FrameType) -> bool:
    """Whether a returning frame has finished: a coroutine or generator may only be suspended."""
    code = frame.f_code
    pauses = code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR)
    return not pauses or code.co_code[frame.f_lasti] not in _PAUSES


class TaskPdbMixin(Pdb):
    """The overrides that `TaskPdb` adds to `pdb.Pdb`. Inactive if the caller passes stdin or stdout."""

    terminal: Terminal | None = None
    socket_dir: str

    def __init__(self, completekey: str = "tab", stdin: Any = None, stdout: Any = None, **options: Any) -> None:
        if stdin is None and stdout is None:
            stdin = stdout = self.terminal = Terminal(self.socket_dir)
            options["nosigint"] = True  # it would take the signal that cancels tasks
            options.pop("mode", None)  # `quit` would ask on the real stdin and exit the worker
        super().__init__(completekey, stdin, stdout, **options)

    def get_stack(self, f: FrameType | None, t: Any) -> tuple[list[tuple[FrameType, int]], int]:
        """Omits the runtime's frames that called the user code."""
        stack, index = super().get_stack(f, t)
        first = 0
        if self.terminal is not None:
            first = int(stack[0][0].f_code.co_filename == "<string>")  # how workers are started
            while first < index and _is_in(stack[first][0], "ftray.", "asyncio.", "trio.", "threading"):
                first += 1
            frame, line = stack[index]
            self.terminal.where = f"{frame.f_code.co_filename}:{line}"
        return stack[first:], index - first

    def dispatch_call(self, frame: FrameType, arg: Any) -> Any:
        caller = frame.f_back
        if self.terminal is not None and self.stopframe is None and caller is not None and _is_in(frame, "ftray."):
            self.set_next(caller)  # step over the runtime and its callees
        return super().dispatch_call(frame, arg)

    def dispatch_return(self, frame: FrameType, arg: Any) -> Any:
        trace_function = super().dispatch_return(frame, arg)
        if self.terminal is not None and _is_in(frame.f_back, "ftray.") and _has_ended(frame):
            self.set_continue()
        return trace_function

    def do_interact(self, arg: str) -> bool | None:
        """Refuses `interact`, which always reads the real stdin."""
        if self.terminal is None:
            return super().do_interact(arg)
        self.error("interact is not available in a task: prefix statements with ! instead")
        return None

    def set_continue(self) -> None:
        super().set_continue()
        if self.terminal is not None:
            self.terminal.release()

    def set_quit(self) -> None:
        super().set_quit()
        # `breakpoint()` reuses the last debugger, and one that has quit does not stop again.
        kind: Any = type(self)
        kind._last_pdb_instance = None  # noqa: SLF001
        if self.terminal is not None:
            self.terminal.release()


def install(socket_dir: str) -> None:
    """Hooks `pdb` at worker start, without importing it before user code does."""
    if "pdb" in sys.modules:
        _replace_pdb(sys.modules["pdb"], socket_dir)
    else:
        sys.meta_path.insert(0, _Finder(socket_dir))


def _replace_pdb(module: ModuleType, socket_dir: str) -> None:
    module.Pdb = type("TaskPdb", (TaskPdbMixin, module.Pdb), {"socket_dir": socket_dir})  # type: ignore[attr-defined]


class _Finder:
    """Finds `pdb`, once."""

    def __init__(self, socket_dir: str) -> None:
        self._socket_dir = socket_dir

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Implements the import finder protocol."""
        if name != "pdb":
            return None
        sys.meta_path.remove(self)
        spec = PathFinder.find_spec(name, path, target)
        loader: Any = spec.loader if spec is not None else None
        if loader is not None:
            run: Callable[[ModuleType], None] = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                run(module)
                _replace_pdb(module, self._socket_dir)

            loader.exec_module = exec_module
        return spec
