"""The checks that `ftray start` runs before it starts a node, and its startup errors.

Role: shell. `session/launcher.py` starts the process. This module gives each failure that users can fix a remedy.
"""

from __future__ import annotations

import errno
import json
import signal
import socket
import time
from collections.abc import Callable
from typing import Any

from ftray.base.wire.endpoints import family_of, is_name, tcp_endpoint
from ftray.base.wire.handshake import ROLE_GCS
from ftray.base.wire.resolver import look_up
from ftray.base.wire.text import is_text
from ftray.base.wire.tool_client import ToolClient
from ftray.cli.output import NOT_FOUND, USAGE, Failure, tell
from ftray.exceptions import (
    AuthenticationError,
    FtrayError,
    GcsUnavailableError,
    ProtocolError,
    ProtocolVersionError,
    TlsError,
)
from ftray.raylet.session.launcher import PATHS, NodeProcess, NotStartedError
from ftray.raylet.session.own_address import listen_address

READY_TIMEOUT_S = 90.0
PROBE_TIMEOUT_S = 5.0
RETRY_S = 0.25
STDERR_LINES = 15


def check_text(spec: dict[str, Any]) -> None:
    """Raises Failure for an option that cannot be sent to the node."""
    for name, value in spec.items():
        if name not in PATHS and not is_text(json.dumps(value, ensure_ascii=False)):
            option = f"--{name.replace('_', '-')}"
            raise Failure(f"{option} must be valid UTF-8, not {value!r}", exit_code=USAGE)


def spawn(spec: dict[str, Any]) -> tuple[NodeProcess, dict[str, Any]]:
    """Starts a node in a session of its own; returns it and its ready line. Raises Failure.

    With `lifeline` in the spec, the node lives as long as the process's `stdin` is open.
    """
    try:
        node = NodeProcess(token=spec.get("token") or "")
    except FtrayError as error:
        raise Failure(str(error)) from None
    try:
        node.begin(spec)
        return node, node.ready(READY_TIMEOUT_S + spec.get("join_timeout_ms", 0) / 1_000)
    except NotStartedError as error:
        if error.reported:
            raise explained(error.reported, error.kind, spec) from None
        lines = error.stderr_tail.splitlines()[-STDERR_LINES:]
        words = "its last output was:\n    " + "\n    ".join(lines) if lines else "it printed nothing"
        raise Failure(error.how, words, exit_code_of_node=error.exit_code) from None
    except BaseException:
        node.stop(signal.SIGTERM)
        raise


def explained(error: str, kind: str, spec: dict[str, Any]) -> Failure:
    """A failure that the node itself reported, with a remedy where there is a known one."""
    if kind == "EADDRINUSE":
        return port_in_use(spec.get("host") or "this machine", spec.get("port") or 0)
    if kind == AuthenticationError.__name__:
        return Failure(error, TOKEN_REMEDY)
    if kind == GcsUnavailableError.__name__:
        return Failure(error, "start the heads that do not answer, each with its directory; see `ftray heads list`")
    return Failure(error)


TOKEN_REMEDY = "set FTRAY_TOKEN to the content of the token file of the head node (`ftray start --head` names it)"


class RetryableFailure(Failure):
    """A failure that may pass while machines and their DNS records come up."""


def retry(check: Callable[[], None], wait_s: float) -> None:
    """Repeats a check for up to `wait_s` while it raises RetryableFailure, and reports once that it waits."""
    deadline = time.monotonic() + wait_s
    announced = False
    while True:
        try:
            return check()
        except RetryableFailure as failure:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise
            if not announced:
                announced = True
                tell(f"{failure.message}: retrying for up to {wait_s:g} s", err=True)
        time.sleep(min(RETRY_S, left_s))


def _lookup_failure(option: str, host: str, error: OSError) -> Failure:
    kind = RetryableFailure if isinstance(error, socket.gaierror) else Failure
    return kind(
        f"cannot resolve {option} {host}: {error.strerror or error}",
        "give an address, or a name that all machines of the cluster know",
    )


def check_port_free(host: str, port: int) -> None:
    """Raises Failure, naming the holder, if the node could not listen there."""
    try:
        address = listen_address(host)
    except OSError as error:
        raise _lookup_failure("--host", host, error) from None
    with socket.socket(family_of(address), socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
            probe.listen(1)
        except PermissionError:
            raise Failure(f"port {port} is reserved for root", "choose a port above 1023 with --port") from None
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise port_in_use(host, port) from None
            where = tcp_endpoint(host, port).removeprefix("tcp:") + (f" ({address})" if is_name(host) else "")
            raise (RetryableFailure if is_name(host) else Failure)(  # A name may still resolve to the replaced machine.
                f"cannot listen on {where}: {error.strerror}",
                "give --host an address of this machine (0.0.0.0 for all of them)",
            ) from None


def check_name(host: str) -> None:
    """Raises Failure if the advertised host does not resolve."""
    try:
        look_up(host)
    except OSError as error:
        raise _lookup_failure("--advertise", host, error) from None


def port_in_use(host: str, port: int) -> Failure:
    """The failure to report when another process listens on the port."""
    holder, pid = _holder(port)
    if "(ftray" in holder:
        remedy = (
            "ftray is already running there: use another --port, or stop it with `ftray stop`. To join a head, use "
            "`ftray start --address`"
        )
    else:
        remedy = f"choose another port with --port (0 takes a free one){', or stop that process' if holder else ''}"
    return Failure(f"port {port} of {host} is in use{f' by {holder}' if holder else ''}", remedy, holder_pid=pid)


def _holder(port: int) -> tuple[str, int | None]:
    import psutil

    try:
        for connection in psutil.net_connections("tcp"):
            if connection.status == psutil.CONN_LISTEN and connection.laddr and connection.laddr.port == port:
                if connection.pid is None:
                    return "another user's process", None
                process = psutil.Process(connection.pid)
                name = process.name()  # a node's process name identifies it
                command = name if name.startswith("ftray") else " ".join(process.cmdline())[:80]
                return f"process {connection.pid} ({command})", connection.pid
    except psutil.Error, OSError:
        pass
    return "", None


def check_heads(endpoints: list[str], token: bytes, tls_dir: str | None) -> None:
    """Raises RetryableFailure if no head answers, and Failure if one refuses permanently."""
    tried = []
    for endpoint in endpoints:
        where = endpoint.removeprefix("tcp:")
        try:
            ToolClient(endpoint, token, role=ROLE_GCS, timeout_s=PROBE_TIMEOUT_S, tls_dir=tls_dir).close()
            return
        except TlsError as error:
            raise Failure(str(error)) from None
        except AuthenticationError:
            raise Failure(f"the head at {where} does not accept the token", TOKEN_REMEDY) from None
        except ProtocolVersionError as error:
            raise Failure(f"cannot join the head at {where}: {error}") from None
        except ProtocolError:
            tried.append(f"{where}: the server there is not an ftray head")
        except OSError as error:
            tried.append(f"{where}: {error.strerror or error}")
    raise RetryableFailure(
        f"no head answers ({'; '.join(tried)})",
        "check the address that `ftray start --head` printed, and that its --host is one that this machine can reach; "
        "`ftray heads list` on a machine of the cluster shows where its heads are now",
        NOT_FOUND,
    )
