"""Starting a node process and ending it: for `init`, the command line and test clusters alike.

Role: shell. The process begins before it is known what the node is to be, since importing what it needs takes most of
its start. It gets its spec as one line on stdin and answers with one line on stdout. With a `lifeline` in the spec it
lives until that stdin closes: when its starter ends, however it ends, the kernel closes the pipe and the node stops.

Rules: this module imports next to nothing, because `init` waits for it. A child that the starter forks lets go of the
pipes, so that the node ends with the starter all the same.

Rejected: `atexit` as the only way to stop it (a SIGKILL runs no handler); a fork of the starter instead of a fresh
interpreter (it has threads, and modules of the user's).
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STOP_TIMEOUT_S = 5.0
LAST_WORDS_BYTES = 8192
FOLDERS = ("session_root", "gcs_dir")
"""What a spec says that need not be text."""
_ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
_CODE = (
    f"import sys; {_ROOT!r} in sys.path or sys.path.insert(0, {_ROOT!r}); from ftray.raylet.main import main; main()"
)

_started: list[NodeProcess] = []
"""Those that this process has to do with."""
_forks_watched = False


class NotStartedError(Exception):
    """A process has become no node. `said` is the reason if it gave one, or else `last_words` is what it printed."""

    def __init__(self, how: str, node: NodeProcess, said: str = "", kind: str = "") -> None:
        super().__init__(said or ": ".join(filter(None, (how, node.last_words))))
        self.how = how
        self.said = said
        self.kind = kind
        """The name of the errno or exception class behind `said`."""
        self.last_words = node.last_words
        self.exit_code = node.process.returncode


class NodeProcess:
    """A node process that this process has started."""

    def __init__(self, *, own_session: bool = True) -> None:
        """In a session of its own, or just in a group: `raylet/terminal.py` says why the node of `init` is. Either way
        Ctrl-C on the terminal does not reach it."""
        global _forks_watched
        if not _forks_watched:
            _forks_watched = True
            os.register_at_fork(after_in_child=_forget)
        self.last_words = ""
        """What it had printed when it answered, or ended."""
        self._begun = False
        self._errors = _memory_file()
        try:
            # -P: nothing in the current directory can shadow the standard library.
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-c", _CODE],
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
        """Tells it what node to be. Folders may have any name, all else is text that UTF-8 can hold."""
        import json

        from ftray.wire.paths import sendable

        stdin = self.process.stdin
        assert stdin is not None
        folders = {name: sendable(spec[name]) for name in FOLDERS if spec.get(name)}
        self._begun = True
        try:
            stdin.write(json.dumps({**spec, **folders}).encode() + b"\n")
            stdin.flush()
            if not spec.get("lifeline"):
                stdin.close()
        except OSError:
            pass  # it has died already: `ready` says why

    def ready(self, timeout_s: float) -> dict[str, Any]:
        """Waits until it is a member of its cluster; returns what it says of itself.

        Raises NotStartedError if it becomes none; then it has ended.
        """
        import json

        line = self._read_line(timeout_s)
        if not line:
            self.stop(signal.SIGTERM)
            how = f"was not ready within {timeout_s:g} s" if line is None else "ended before it was ready"
            raise NotStartedError(f"the node process {how}", self)
        try:
            answer: dict[str, Any] = json.loads(line)
            if answer["ok"]:
                self._hear_no_more()
                return answer
            said, kind = str(answer.get("error", "the node did not say why it failed")), str(answer.get("kind", ""))
        except (LookupError, TypeError, ValueError):
            said, kind = f"the node answered with what is no ready line: {line[:200]!r}", ""
        self.stop()
        raise NotStartedError("the node process could not start", self, said, kind)

    def _read_line(self, timeout_s: float) -> bytes | None:
        """Its answer; empty if it has ended without one, None if that takes too long."""
        import select
        import time

        stdout = self.process.stdout
        assert stdout is not None
        deadline = time.monotonic() + timeout_s
        answers = select.poll()  # `select.select` takes no descriptor above 1,023, and programs may have many open
        answers.register(stdout, select.POLLIN)
        data = b""
        while not data.endswith(b"\n"):
            if not answers.poll(max(0.0, deadline - time.monotonic()) * 1000):
                return None
            chunk = os.read(stdout.fileno(), 65536)
            if not chunk:
                return b""
            data += chunk
        return data

    def stop(self, signum: int = 0, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Ends it, by a signal or by the end of its lifeline, and waits for that. What takes too long, or has not been
        told what node to be, is killed. May be repeated."""
        process = self.process
        if signum or not self._begun:
            process.send_signal(signum if self._begun else signal.SIGKILL)
        else:
            self._cut_lifeline()
        self.wait(timeout_s)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Waits for the end of one that has been told to end. What takes too long is killed."""
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._let_go()

    def let_go(self) -> None:
        """It outlives this process: nobody waits for it here, and Python need not warn of that."""
        self._let_go()
        self.process.returncode = 0

    def _let_go(self) -> None:
        self._cut_lifeline()
        self._hear_no_more()
        if self in _started:
            _started.remove(self)

    def _cut_lifeline(self) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.close()
        except OSError:  # what it has not read is lost
            pass

    def _hear_no_more(self) -> None:
        """It has answered, and prints into its log from now on, or has ended."""
        assert self.process.stdout is not None
        self.process.stdout.close()
        if self._errors >= 0:
            size = os.fstat(self._errors).st_size
            words = os.pread(self._errors, LAST_WORDS_BYTES, max(0, size - LAST_WORDS_BYTES))
            self.last_words = words.decode("utf-8", "replace").strip()
            os.close(self._errors)
            self._errors = -1


def _memory_file() -> int:
    """What it prints before it has a log: in memory, since there may be no folder for temporary files."""
    try:
        return os.memfd_create("ftray-errors")
    except (AttributeError, OSError):
        from ftray.store.arena import memory_file  # knows other ways, and takes longer to import

        return memory_file("ftray-errors")


def _no_process(error: OSError) -> Exception:
    from ftray.exceptions import FtrayError
    from ftray.wire.threads import explained

    return FtrayError(f"the node process can't be started: {explained(error)}")


def _forget() -> None:
    """In a forked child: the nodes are the parent's."""
    for node in list(_started):
        node.let_go()
