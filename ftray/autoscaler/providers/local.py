"""The default provider: its machines are processes on the head's own machine.

Role: shell. Each machine has a folder, `<session root>/machines/<cluster id>/<launch id>/`, where any head on this
machine finds it. `local_machine.py` is the process.

Rules
- The folder exists before the process does, and a process whose folder is gone does not start its node.
- The launcher locks the file `lock`, and the process inherits the lock. So a machine lives exactly as long as its lock
  is held, wherever the launcher crashes.
- The process is no child of the head, and has its own session: it survives the head and leaves it no zombie.
- A signal goes only to a process with the recorded pid namespace, pid and start time.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, Machine, MachineState, ProviderError
from ftray.autoscaler.providers.local_machine import EXIT_CODE, PROCESS
from ftray.base.private_files import private_opener
from ftray.base.tails import read_tail
from ftray.raylet.session import dir_lock
from ftray.raylet.session.folders import SessionError, checked_root, default_root, remove_tree
from ftray.raylet.session.launcher import python_command

SPAWN_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0
"""Longer than a node drains by default."""
KILL_TIMEOUT_S = 5.0
POLL_S = 0.01
OUTPUT_TAIL_BYTES = 2048
_LOCK = "lock"
_OUTPUT = "output"


class Options(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """The settings of the local provider, which has none."""


class NodeOptions(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    env: dict[Annotated[str, msgspec.Meta(pattern="^[^=]+$")], str] = {}
    """Added to the head's environment."""


def create(options: Options, access: ClusterAccess) -> LocalProvider:
    return LocalProvider(access)


class LocalProvider:
    def __init__(self, access: ClusterAccess) -> None:
        self._access = access
        self._root = access.session_root or os.environ.get("FTRAY_SESSION_ROOT") or default_root()
        self._folder = os.path.join(self._root, "machines", access.cluster_id)

    def launch(self, launch: Launch) -> None:
        folder = os.path.join(self._folder, launch.launch_id)
        try:
            checked_root(self._root)
            with contextlib.suppress(FileNotFoundError):  # The last machine's end may remove the parent just now.
                os.makedirs(folder, 0o700, exist_ok=True)
            os.makedirs(folder, 0o700, exist_ok=True)
            with open(os.path.join(folder, _LOCK), "xb") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                self._spawn(launch, folder, lock.fileno())
        except FileExistsError:
            return
        except subprocess.TimeoutExpired:
            raise ProviderError(f"a process did not start within {SPAWN_TIMEOUT_S:g} s") from None
        except (OSError, SessionError) as error:
            remove_tree(folder)
            short = isinstance(error, BlockingIOError)  # The limit on processes.
            raise ProviderError(
                f"cannot start a process: {error}", Failure.QUOTA if short else Failure.REJECTED
            ) from None

    def _spawn(self, launch: Launch, folder: str, lock: int) -> None:
        environment = {
            **os.environ,
            **msgspec.convert(launch.node_type.options, NodeOptions).env,
            "FTRAY_TOKEN": self._access.token,
            "FTRAY_SESSION_ROOT": self._root,
            **({"FTRAY_TLS_DIR": self._access.tls_dir} if self._access.tls_dir else {}),
        }
        *python, code = python_command("ftray.autoscaler.providers.local_machine")
        detach = "import os; os.fork() and os._exit(0); "  # Before the imports, since the launcher waits for it.
        with open(os.path.join(folder, _OUTPUT), "ab", opener=private_opener) as output:
            subprocess.run(
                [*python, detach + code, folder, *launch.arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=(lock,),
                start_new_session=True,
                timeout=SPAWN_TIMEOUT_S,
                check=False,
            )

    def machines(self) -> list[Machine]:
        try:
            return [self._machine(name) for name in sorted(os.listdir(self._folder))]
        except FileNotFoundError:  # The folder ends with its last machine.
            return []
        except OSError as error:
            raise ProviderError(f"cannot list the machines in {self._folder}: {error.strerror}") from None

    def _machine(self, launch_id: str) -> Machine:
        folder = os.path.join(self._folder, launch_id)
        with _ended(folder) as ended:
            process = _process(folder)
        name = f"process {process['pid']}" if process else "process"
        if ended:
            return Machine(launch_id=launch_id, name=name, state=MachineState.ENDED, reason=_reason(folder))
        return Machine(launch_id=launch_id, name=name, state=MachineState.RUNNING if process else MachineState.PENDING)

    def terminate(self, machine: Machine) -> None:
        folder = os.path.join(self._folder, machine.launch_id)
        try:
            if not _end(folder, signal.SIGTERM, STOP_TIMEOUT_S) and not _end(folder, signal.SIGKILL, KILL_TIMEOUT_S):
                raise ProviderError(
                    f"{machine.name} does not exit; it may be running in another container (see {folder})"
                )
        except OSError as error:
            raise ProviderError(f"cannot end {machine.name}: {error.strerror}") from None
        with contextlib.suppress(OSError):
            os.rmdir(self._folder)


@contextlib.contextmanager
def _ended(folder: str) -> Iterator[bool]:
    """Whether the machine has ended. If so, it cannot start inside the block."""
    try:
        fd = os.open(os.path.join(folder, _LOCK), os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        yield True
        return
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            free = True
        except BlockingIOError:
            free = False
        yield free
    finally:
        os.close(fd)


def _end(folder: str, signum: int, timeout_s: float) -> bool:
    """Signals the machine once, and removes its folder when it has ended. False on timeout."""
    deadline = time.monotonic() + timeout_s
    signalled = False
    while time.monotonic() < deadline:
        with _ended(folder) as ended:
            if ended:
                remove_tree(folder)
                return True
        if not signalled and (process := _process(folder)):
            _signal(process, signum)
            signalled = True
        time.sleep(POLL_S)
    return False


def _signal(recorded: dict[str, Any], signum: int) -> None:
    import psutil

    with contextlib.suppress(psutil.Error):
        process = psutil.Process(recorded["pid"])  # From here on psutil notices a reused pid.
        if recorded.get("processes") == dir_lock.processes() and dir_lock.lives(recorded):
            for child in process.children() if signum == signal.SIGKILL else ():
                with contextlib.suppress(psutil.Error):
                    child.kill()  # A frozen node would not notice that its parent is gone.
            process.send_signal(signum)


def _process(folder: str) -> dict[str, Any] | None:
    try:
        process: dict[str, Any] = json.loads(_tail(folder, PROCESS))
    except ValueError:  # It has not been written yet.
        return None
    return process


def _reason(folder: str) -> str:
    output = _tail(folder, _OUTPUT)
    code = _tail(folder, EXIT_CODE)
    if "Error: " in output:
        return " ".join(output[output.rfind("\n", 0, output.rindex("Error: ")) + 1 :].removeprefix("Error: ").split())
    if code:
        return "the node was stopped" if code == "0" else f"it exited with code {code}"
    return "it was killed" if _process(folder) else output.strip().rpartition("\n")[2] or "its launch was interrupted"


def _tail(folder: str, name: str) -> str:
    return read_tail(os.path.join(folder, name), OUTPUT_TAIL_BYTES)
