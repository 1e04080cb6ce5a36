"""Launches and stops node processes, for `init`, the command line and test clusters.

Role: shell. The process starts before its spec is known, since imports take most of its start time. It reads the spec
as one line on stdin and replies with one line on stdout. With `lifeline` in the spec it stops when that stdin closes,
which the kernel does on any exit of the launcher.

Rules: this module imports almost nothing, because `init` waits for it. Forked children of the launcher close the pipes,
so that the node still ends with the launcher.

Rejected: `atexit` alone (SIGKILL runs no handler); forking the launcher instead of a fresh interpreter (it has threads,
and the user's modules).
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from ftray.base.hash_seed import DEFAULT_SEED, SEED_VARIABLE
from ftray.base.portability import clocks
from ftray.base.portability.platforms import IS_LINUX, require_linux
from ftray.base.token_variables import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, child_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STOP_TIMEOUT_S = 11.0
"""Longer than the exit of workers may take (`raylet/workers/fork_server.py`)."""
EXIT_POLL_S = 0.001
"""`Popen.wait` with a timeout doubles its pauses, which would double the time of a stop."""
STDERR_TAIL_BYTES = 8192
PATHS = ("session_root", "spill_directory", "gcs_dir", "token_file")
"""Spec fields that are paths, and need not be valid UTF-8."""
JOB_VARIABLES = ("FTRAY_SETUP_HOOKS", TOKEN_FILE_VARIABLE)
"""The variables that belong to the launcher's job. A node may serve other jobs too, so it does not inherit them."""
_ROOT = os.path.dirname(os.path.abspath(sys.modules["ftray"].__path__[0]))

_started: list[NodeProcess] = []
"""The node processes that this process manages."""


def python_command(module: str) -> list[str]:
    """The command that runs the `main` of a module of this copy of ftray."""
    code = f"import sys; {_ROOT!r} in sys.path or sys.path.insert(0, {_ROOT!r}); from {module} import main; main()"
    return [sys.executable, "-P", "-c", code]  # -P: nothing in the current directory can shadow the standard library.


class NotStartedError(Exception):
    """A node failed to start. `reported` is its reported reason, if any; otherwise `stderr_tail` has its output."""

    def __init__(self, how: str, node: NodeProcess, reported: str = "", kind: str = "") -> None:
        super().__init__(reported or ": ".join(filter(None, (how, node.stderr_tail))))
        self.how = how
        self.reported = reported
        self.kind = kind
        """The name of the errno or exception class behind `reported`."""
        self.stderr_tail = node.stderr_tail
        self.exit_code = node.process.returncode


class NodeProcess:
    """A node process that this process has started."""

    def __init__(self, *, own_session: bool = True, token: str = "") -> None:
        """Starts the process in a new session, or only a new process group (for `init`; see `session/terminal.py`).
        Either way Ctrl-C does not reach it. `token` is that of the spec, if it is already known."""
        require_linux("a node on this machine")
        self.stderr_tail = ""
        """The node's output up to its reply or exit."""
        self._spec_sent = False
        self._errors = _memory_file()
        try:
            self.process = subprocess.Popen(
                python_command("ftray.operations.node.main"),
                env=_node_variables(token),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                start_new_session=own_session,
                process_group=None if own_session else 0,
            )
        except OSError as error:
            os.close(self._errors)
            raise _no_process(error) from error
        _started.append(self)

    def begin(self, spec: dict[str, Any]) -> None:
        """Sends the spec. Folder names may be any bytes; all other text must be valid UTF-8."""
        import json

        from ftray.base.wire.paths import encode_path

        stdin = self.process.stdin
        assert stdin is not None
        folders = {name: encode_path(spec[name]) for name in PATHS if spec.get(name)}
        token = spec.get("token") or os.environ.get(TOKEN_VARIABLE)
        self._spec_sent = True
        try:
            stdin.write(json.dumps({**spec, **folders, "token": token}).encode() + b"\n")
            stdin.flush()
            if not spec.get("lifeline"):
                stdin.close()
        except OSError:
            pass  # already dead: `ready` reports why

    def ready(self, timeout_s: float) -> dict[str, Any]:
        """Waits until the node has joined its cluster; returns its description.

        Raises NotStartedError on failure; the process has then exited.
        """
        import json

        line = self._read_line(timeout_s)
        if not line:
            self.stop(signal.SIGTERM)
            how = f"was not ready within {timeout_s:g} s" if line is None else "exited before it was ready"
            raise NotStartedError(f"the node process {how}", self)
        try:
            answer: dict[str, Any] = json.loads(line)
            if answer["ok"]:
                self._close_output()
                return answer
            reported = str(answer.get("error", "the node failed without reporting a reason"))
            kind = str(answer.get("kind", ""))
        except LookupError, TypeError, ValueError:
            reported = f"the node sent an invalid ready line: {line[:200]!r}"
            kind = ""
        self.stop()
        raise NotStartedError("the node process could not start", self, reported, kind)

    def _read_line(self, timeout_s: float) -> bytes | None:
        """The reply line; empty if the process exited without one, None on timeout."""
        import select

        stdout = self.process.stdout
        assert stdout is not None
        deadline = clocks.monotonic() + timeout_s
        answers = select.poll()  # `select.select` takes no descriptor above 1,023, and programs may have many open
        answers.register(stdout, select.POLLIN)
        data = b""
        while not data.endswith(b"\n"):
            if not answers.poll(max(0.0, deadline - clocks.monotonic()) * 1000):
                return None
            chunk = os.read(stdout.fileno(), 65536)
            if not chunk:
                return b""
            data += chunk
        return data

    def stop(self, signum: int = 0, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stops the node by a signal or by closing its lifeline, and waits. Kills it on timeout, or if it has no spec
        yet. Idempotent."""
        process = self.process
        if signum or not self._spec_sent:
            process.send_signal(signum if self._spec_sent else signal.SIGKILL)
        else:
            self._close_lifeline()
        self.wait(timeout_s)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Waits for a stopping node to exit, and kills it on timeout."""
        deadline = clocks.monotonic() + timeout_s
        while self.process.poll() is None and clocks.monotonic() < deadline:
            clocks.sleep(EXIT_POLL_S)
        self.process.kill()
        self.process.wait()
        self._detach()

    def detach(self) -> None:
        """Detaches a node that outlives this process, without Python's warning about a running child."""
        self._detach()
        self.process.returncode = 0

    def _detach(self) -> None:
        self._close_lifeline()
        self._close_output()
        if self in _started:
            _started.remove(self)

    def _close_lifeline(self) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.close()
        except OSError:  # unread input is lost
            pass

    def _close_output(self) -> None:
        """Collects and closes the node's output, once the node has replied (and writes to its log) or exited."""
        assert self.process.stdout is not None
        self.process.stdout.close()
        if self._errors >= 0:
            size = os.fstat(self._errors).st_size
            words = os.pread(self._errors, STDERR_TAIL_BYTES, max(0, size - STDERR_TAIL_BYTES))
            self.stderr_tail = words.decode("utf-8", "replace").strip()
            os.close(self._errors)
            self._errors = -1


def _node_variables(token: str) -> dict[str, str]:
    """Workers are forks of the node, so their /proc/PID/environ shows these variables whatever they remove later."""
    variables = {
        name: value for name, value in child_environment(os.environ, token).items() if name not in JOB_VARIABLES
    }
    variables[SEED_VARIABLE] = variables.get(SEED_VARIABLE) or str(DEFAULT_SEED)
    return variables


def _memory_file() -> int:
    """A file for output before the log exists. In memory, since there may be no temporary folder."""
    try:
        return os.memfd_create("ftray-errors")
    except AttributeError, OSError:
        from ftray.store.arena import memory_file  # has fallbacks, but is slower to import

        return memory_file("ftray-errors")


def _no_process(error: OSError) -> Exception:
    from ftray.base.wire.threads import explained
    from ftray.exceptions import FtrayError

    return FtrayError(f"cannot start the node process: {explained(error)}")


def _forget() -> None:
    """Detaches the parent's nodes, in a forked child."""
    for node in list(_started):
        node.detach()


if IS_LINUX:
    os.register_at_fork(after_in_child=_forget)
