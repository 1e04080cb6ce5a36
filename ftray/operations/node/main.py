"""The node process: `python -m ftray.operations.node.main`, started by `init`, the command line and test clusters.

Role: shell. Reads a JSON specification from stdin (`spec.py`) and builds the node. Writes one JSON line to stdout once
it has joined its cluster, or failed to. Then serves until a signal, a CLI request or the end of stdin.

Rules: no thread starts before the fork server is forked, and the imports that both need, such as trio, are done by
then. The ready line is the last output on the launcher's pipes; later output goes to `raylet.log`.
"""

from __future__ import annotations

import errno
import gc
import json
import logging
import os
import resource
import sys
import traceback
from typing import TYPE_CHECKING, Any, NoReturn

from ftray.base import system
from ftray.exceptions import FtrayError

if TYPE_CHECKING:
    from ftray.base.config import Config

log = logging.getLogger("ftray.raylet")

SPEC_BYTES_MAX = 1 << 20
DESCRIPTORS_MIN = 40
DESCRIPTORS_MAX = 1 << 20
"""The Linux default. Containers may allow a billion, and programs that close "all" descriptors, or keep a table of
them, then take minutes."""


def read_spec(fd: int) -> bytes:
    """Reads the line with the specification, and nothing beyond it. Raises FtrayError."""
    text = bytearray()
    while not text.endswith(b"\n"):
        data = system.read(fd, 1)
        if not data:
            break
        text += data
        if len(text) > SPEC_BYTES_MAX:
            raise FtrayError("the specification of the node is too long")
    if not text.strip():
        raise FtrayError("the specification of the node is missing: JSON on standard input")
    return bytes(text)


def reply(answer: dict[str, Any]) -> None:
    """Writes the one reply line to the launcher."""
    try:
        system.write(1, json.dumps(answer).encode() + b"\n")
    except OSError:
        pass  # the launcher is gone; the lifeline detects that


def reply_failure(error: Exception) -> None:
    """Reports a failed start. `kind` is the name of the errno or of the exception's class."""
    from ftray.base.wire.threads import explained

    kind = errno.errorcode.get(getattr(error, "errno", 0), type(error).__name__)
    reply({"ok": False, "error": explained(error) if isinstance(error, OSError) else str(error), "kind": kind})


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
        except OSError, ValueError:
            pass


def redirect_to_log(path: str, config: Config) -> None:
    """Redirects this process's output and logging to the session's log."""
    from ftray.raylet.base.log_files import NodeLog

    handlers = [NodeLog(path, config.log_file_bytes_max, config.log_files_max)]
    form = "%(asctime)s %(name)s %(levelname)s %(message)s"
    logging.basicConfig(level=logging.INFO, format=form, handlers=handlers, force=True)


def run() -> int:
    """Runs a node; returns the process's exit code."""
    gc.disable()  # imports create no garbage, and collections would cost a tenth of the start
    from ftray.base.wire.exit_limit import CUT_OFF_CODE
    from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE
    from ftray.operations.node.features import NodeFeatures
    from ftray.raylet.node import Node
    from ftray.raylet.session.own_address import is_loopback
    from ftray.raylet.session.spec import checked_tls_dir, parse_spec, run_hooks
    from ftray.raylet.session.terminal import leave_terminal

    leave_terminal()
    system.set_process_name("ftray:node")
    try:
        set_descriptor_limit()
        spec = parse_spec(read_spec(0))
        run_hooks(spec.hooks)
        if tls_dir := checked_tls_dir(spec, os.environ):
            os.environ[TLS_DIR_VARIABLE] = tls_dir  # For workers, jobs and the dashboard.
        else:
            os.environ.pop(TLS_DIR_VARIABLE, None)
        if not spec.of_driver and not (spec.host and is_loopback(spec.host)):
            import ftray.base.wire.tls_socket  # noqa: F401  Otherwise each worker would import it for its first link.
        node = Node(spec, os.environ, NodeFeatures())
    except (FtrayError, OSError) as error:
        reply_failure(error)
        return 1

    def on_ready() -> None:
        notice = {"dashboard_notice": node.dashboard.notice} if node.dashboard and node.dashboard.notice else {}
        reply({"ok": True, **node.ready(), "token": node.reactor.token.hex(), "warning": node.warning, **notice})
        redirect_to_log(node.log_path, node.reactor.config)
        if node.warning:
            log.warning("%s", node.warning)
        gc.freeze()
        gc.enable()

    code = node.run(on_ready, reply_failure)
    return CUT_OFF_CODE if not code and spec.lifeline and node.raylet.processes.has_untold_cut_off else code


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
