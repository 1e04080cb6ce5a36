"""The process of one client's proxy. Its node starts it with a lifeline as standard input (`node/gateway.py`).

Role: shell. The main thread joins the cluster, waits for a reason to end, and leaves as any driver does. The cluster
then frees what the job has held. Other threads move the stream, handle the client's messages and greet connections, so
that a request which waits for the store delays neither the heartbeats nor the end.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import sys

import msgspec

from ftray.api.lifecycle import REGISTER_TIMEOUT_S
from ftray.base import system
from ftray.base.importing import load
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.paths import received
from ftray.base.wire.text import shown
from ftray.base.wire.tokens import Phase, Tokens
from ftray.exceptions import ClientDisconnectedError, FtrayError
from ftray.gcs import token_steps
from ftray.operations.client.proxy.connection import ClientConnection
from ftray.operations.client.transport.admission import REQUEST_BYTES_MAX, ProxyStart
from ftray.operations.client.transport.messages import Ended, Opened, Rotated

TOKEN_CHECK_S = 0.5


def main() -> None:
    system.set_process_name("ftray:proxy")
    lifeline = socket.socket(fileno=0)
    start = msgspec.msgpack.decode(lifeline.recv(2 * REQUEST_BYTES_MAX), type=ProxyStart)
    if start.program.grace_ms is not None:
        start.config = msgspec.structs.replace(start.config, client_grace_ms=start.program.grace_ms)
    connection = ClientConnection(lifeline, start)
    signal.signal(signal.SIGTERM, lambda signum, frame: connection.end("its job was stopped"))
    load("ftray.driver.joining", "ftray.operations.client.proxy.requests")  # The client is greeted meanwhile.
    gc.freeze()
    _serve(connection, start)
    os._exit(0)  # Other threads may still wait for objects.


def _forward_rotations(connection: ClientConnection, keyring: Keyring, token: bytes) -> None:
    """Gives the client each new token, without which it could not resume. `token` is the one that it has."""
    while True:
        if (latest := keyring.read().in_use) != token:
            connection.send(Rotated(token_steps.encode(Tokens(latest, token, Phase.SWITCHED))))
            token = latest
        system.sleep(TOKEN_CHECK_S)


def _serve(connection: ClientConnection, start: ProxyStart) -> None:
    from ftray.base.serialization.errors import error_payload
    from ftray.driver import joining
    from ftray.operations.client.proxy.output import OutputForwarder
    from ftray.operations.client.proxy.requests import LEFT, Requests
    from ftray.owner.shell.rpc import import_paths

    program = start.program
    sys.argv = list(map(os.fsdecode, program.argv))
    os.environ.pop("FTRAY_JOB", None)
    import_paths.stand_for(program.import_paths)
    with contextlib.suppress(OSError, ValueError):  # Few clients share their files with the cluster.
        os.chdir(received(program.cwd))
    output = OutputForwarder(connection)
    node = {**start.node, "token": start.token.hex()}
    try:
        core, _ = joining.join(node, program.namespace, program.log_to_driver, REGISTER_TIMEOUT_S)
    except FtrayError as error:
        connection.close(f"its proxy could not join the cluster: {error}", error_payload(error))
        return
    runtime = core.runtime
    if program.log_to_driver:
        core.raylet.log_sink = output.on_lines
    requests = Requests(core, connection)
    opened = Opened(runtime.worker_id, runtime.endpoint, runtime.job_id, runtime.namespace, start.config, start.node)
    connection.send(opened)
    connection.serve(requests.handle)
    connection.run_in_thread("tokens", _forward_rotations, connection, runtime.reactor.keyring, start.token)
    reason = connection.wait_for_end(lambda: runtime.close_reason)
    if reason != LEFT:  # A node that stops does not wait for the rest.
        output.flush()
        connection.send(Ended(shown(reason)))
    joining.leave(core, node_ends=False, failure=None if reason == LEFT else ClientDisconnectedError(reason))
    output.flush()
    connection.close(reason)
