"""The node process: `python -m ftray.raylet.main`, started by `init`, the command line and test clusters.

Role: shell. Reads its specification, JSON, from standard input (`spec.py`), makes the node, writes one line of JSON to
standard output when it is a member of its cluster (or can't be), then serves until it is told to stop, by a signal, a
tool, or the end of standard input.

Rules: no thread before the template is forked; everything is imported by then that both will need. The
ready line is the last thing on the starter's pipes: from then on, output goes to `raylet.log`.
"""

from __future__ import annotations

import errno
import gc
import json
import logging
import os
import resource
import signal
import sys
import traceback
from typing import TYPE_CHECKING, Any, NoReturn

from ftray import system
from ftray.exceptions import FtrayError

if TYPE_CHECKING:
    from ftray.raylet.node import Node

log = logging.getLogger("ftray.raylet")

SPEC_BYTES_MAX = 1 << 20
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
DESCRIPTORS_MIN = 40
DESCRIPTORS_MAX = 1 << 20
"""What Linux allows by default. Containers may have a limit of a billion, and programs that close "all" descriptors, or
have a table of them, take minutes for that."""


def read_spec(fd: int) -> bytes:
    """The specification, to the end of its last line, and not a byte more. Raises FtrayError."""
    from ftray.raylet.spec import goes_on

    text = bytearray()
    while not text.endswith(b"\n") or goes_on(bytes(text)):
        data = system.read(fd, 1)
        if not data:
            break
        text += data
        if len(text) > SPEC_BYTES_MAX:
            raise FtrayError("the specification of the node is too long")
    if not text.strip():
        raise FtrayError("the specification of the node is missing: JSON on standard input")
    return bytes(text)


def say(answer: dict[str, Any]) -> None:
    """The one line for the starter."""
    try:
        system.write(1, json.dumps(answer).encode() + b"\n")
    except OSError:
        pass  # the starter is gone; the lifeline will tell


def say_failure(error: Exception) -> None:
    """Reports a failed start. `kind` is the name of the errno or of the exception's class."""
    from ftray.wire.threads import explained

    kind = errno.errorcode.get(getattr(error, "errno", 0), type(error).__name__)
    say({"ok": False, "error": explained(error) if isinstance(error, OSError) else str(error), "kind": kind})


def set_descriptor_limit() -> None:
    """Each worker costs four descriptors, and the usual limit is 1,024. Workers inherit what is set here. Raises
    FtrayError where there are too few for any."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    if wanted < DESCRIPTORS_MIN:
        raise FtrayError(
            f"this process may have {hard} files open at a time, and a node needs {DESCRIPTORS_MIN}: raise `ulimit -n`"
        )
    if soft != wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            pass


def to_log(path: str) -> None:
    """From now on, what this process prints and logs goes to the session's log."""
    fd = system.open_fd(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    system.dup2(fd, 1)
    system.dup2(fd, 2)
    system.close(fd)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(levelname)s %(message)s", force=True)


def note_stop_signals() -> list[int]:
    """Lets SIGTERM and SIGINT do nothing but be noted in what is returned."""
    noted: list[int] = []
    for number in STOP_SIGNALS:
        system.set_signal_handler(number, lambda signum, frame: noted.append(signum))
    return noted


def heed(node: Node, noted: list[int]) -> None:
    """Stops the node if a signal to stop has come: SIGTERM in good order, SIGINT at once."""
    while noted:
        signum = noted.pop(0)
        (node.leave if signum == signal.SIGTERM else node.stop)(f"{signal.Signals(signum).name} arrived")


def watch_lifeline(node: Node) -> None:
    """Stops the node when its starter is gone."""

    def readable() -> None:
        try:
            data = system.read(0, 4096)
        except OSError:
            data = b""
        if not data:
            node.reactor.unwatch(0)
            node.stop("the program that had begun the session is gone")

    with node.reactor.lock:
        node.reactor.watch(0, readable)


def run() -> int:
    """Runs a node; returns the process's exit code."""
    gc.disable()  # nothing dies while modules are imported, and looking for it costs a tenth of the start
    from ftray.raylet.node import Node
    from ftray.raylet.spec import parse_spec, run_hooks
    from ftray.raylet.terminal import leave_terminal

    leave_terminal()
    system.set_process_name("ftray:node")
    try:
        set_descriptor_limit()
        spec = parse_spec(read_spec(0))
        run_hooks(spec.hooks)
        node = Node(spec, os.environ)
    except (FtrayError, OSError) as error:
        say_failure(error)
        return 1
    try:
        node.join()
    except (FtrayError, OSError) as error:
        say_failure(error)
        node.exit_code = 1
        node.close()
        return 1
    noted = note_stop_signals()  # a member stops in order, also one that has just begun
    say({"ok": True, **node.ready(), "token": node.info.token.hex(), "warning": node.warning})
    to_log(node.log_path)
    if node.warning:
        log.warning("%s", node.warning)
    gc.freeze()
    gc.enable()
    return serve_until_stopped(node, noted)


def serve_until_stopped(node: Node, noted: list[int]) -> int:
    """Runs a node that has joined its cluster, then closes it. Returns the process's exit code."""
    from ftray.wire.loop import serve

    try:
        if node.spec.lifeline:
            watch_lifeline(node)
        serve(node.reactor, lambda: bool(node.stopping), lambda: heed(node, noted))
    except BaseException:
        log.exception("the node failed")
        node.exit_code = 1
    system.set_signal_handler(signal.SIGINT, signal.SIG_DFL)  # Not SIGTERM: a duplicate of the first may still arrive.
    node.close()
    return node.exit_code


def main() -> NoReturn:
    """The node process. It ends here: when all is done, the interpreter's own clean-up would only take time."""
    code = 1
    try:
        code = run()
        sys.stdout.flush()
        sys.stderr.flush()
    except Exception:
        traceback.print_exc()
    finally:
        system.exit_now(code)


if __name__ == "__main__":
    main()
