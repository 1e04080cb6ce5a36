"""The node process: `python -m ftray.raylet.main`, started by `init`, the command line and test clusters.

Role: shell. Reads a JSON specification from stdin (`spec.py`) and builds the node. Writes one JSON line to stdout once
it has joined its cluster, or failed to. Then serves until a signal, a CLI request or the end of stdin.

Rules: no thread starts before the fork server is forked, and the imports that both need are done by then. The ready
line is the last output on the launcher's pipes; later output goes to `raylet.log`.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import json
import logging
import os
import resource
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Callable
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
"""The Linux default. Containers may allow a billion, and programs that close "all" descriptors, or keep a table of
them, then take minutes."""


def read_spec(fd: int) -> bytes:
    """Reads the specification, and nothing beyond its last line. Raises FtrayError."""
    from ftray.session.spec import goes_on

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
    """Writes the one reply line to the launcher."""
    try:
        system.write(1, json.dumps(answer).encode() + b"\n")
    except OSError:
        pass  # the launcher is gone; the lifeline detects that


def say_failure(error: Exception) -> None:
    """Reports a failed start. `kind` is the name of the errno or of the exception's class."""
    from ftray.wire.threads import explained

    kind = errno.errorcode.get(getattr(error, "errno", 0), type(error).__name__)
    say({"ok": False, "error": explained(error) if isinstance(error, OSError) else str(error), "kind": kind})


def set_descriptor_limit() -> None:
    """Sets the descriptor limit, which workers inherit: each costs four, and the usual limit is 1,024. Raises
    FtrayError if the hard limit is too low."""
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
    """Redirects this process's output and logging to the session's log."""
    fd = system.open_fd(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    system.dup2(fd, 1)
    system.dup2(fd, 2)
    system.close(fd)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(levelname)s %(message)s", force=True)


async def _handle_signals(node: Node, signals: AsyncIterator[int]) -> None:
    """Stops the node: gracefully for SIGTERM, at once for SIGINT."""
    async for signum in signals:
        with node.services.locked():
            (node.leave if signum == signal.SIGTERM else node.stop)(f"{signal.Signals(signum).name} arrived")


async def _watch_lifeline(node: Node) -> None:
    """Stops the node when its launcher exits."""
    with contextlib.suppress(OSError):
        while True:
            await node.services.wait_readable(0)
            if not system.read(0, 4096):
                break
    with node.services.locked():
        node.stop("the program that had begun the session is gone")


async def _serve(node: Node, on_ready: Callable[[], None], on_failed: Callable[[Exception], None]) -> None:
    import trio

    services = node.services
    async with services.running():
        try:
            await node.join()
        except (FtrayError, OSError) as error:
            on_failed(error)
            node.exit_code = 1
        else:
            for signum in STOP_SIGNALS:  # The receiver restores these handlers, and passes them late duplicates.
                system.set_signal_handler(signum, lambda signum, frame: None)
            with trio.open_signal_receiver(*STOP_SIGNALS) as signals:
                handling = services.start(_handle_signals, node, signals)
                if node.spec.lifeline:
                    services.start(_watch_lifeline, node)
                on_ready()
                await services.wait_until(lambda: node.stopping)
                handling.cancel()
            system.set_signal_handler(signal.SIGINT, signal.SIG_DFL)
        await node.shut_down()


def run_node(node: Node, on_ready: Callable[[], None], on_failed: Callable[[Exception], None]) -> int:
    """Joins the cluster, serves until the node stops, and closes it. Returns the process's exit code."""
    import trio

    try:
        trio.run(_serve, node, on_ready, on_failed, restrict_keyboard_interrupt_to_checkpoints=True)
    except BaseException:
        log.exception("the node failed")
        node.exit_code = 1
    node.close()
    return node.exit_code


def run() -> int:
    """Runs a node; returns the process's exit code."""
    gc.disable()  # imports create no garbage, and collections would cost a tenth of the start
    from ftray.raylet.node import Node
    from ftray.session.spec import parse_spec, run_hooks
    from ftray.session.terminal import leave_terminal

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

    def on_ready() -> None:
        say({"ok": True, **node.ready(), "token": node.info.token.hex(), "warning": node.warning})
        to_log(node.log_path)
        if node.warning:
            log.warning("%s", node.warning)
        gc.freeze()
        gc.enable()

    return run_node(node, on_ready, say_failure)


def main() -> NoReturn:
    """Runs the node process, then exits without the interpreter's slow, needless cleanup."""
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
