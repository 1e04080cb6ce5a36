"""The dashboard process. Its head starts it with a listening socket (`session/dashboard.py`).

Role: shell. It keeps no state, and does nothing between requests. The kernel kills it when its head ends, also if it is
frozen.
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import signal
import socket
import sys
import threading

from ftray.base import system
from ftray.exceptions import FtrayError


def main() -> None:
    system.set_parent_death_signal(signal.SIGKILL)
    system.set_process_name("ftray:dashboard")
    session = json.loads(sys.stdin.buffer.readline())
    if system.getppid() != session["pid"]:
        return  # The head ended before the death signal was set.
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(name)s %(levelname)s %(message)s")
    gc.disable()  # Imports create no garbage.
    import trio

    from ftray.base.wire.resolver import NAMES
    from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
    from ftray.operations.admin.dashboards import forget_dead_dashboards
    from ftray.operations.admin.node_queries import KeptLinks
    from ftray.operations.dashboard.app import build_app
    from ftray.operations.dashboard.server import serve
    from ftray.raylet.session.own_address import is_loopback

    listener = socket.socket(fileno=int(sys.argv[1]))
    listener.set_inheritable(False)
    NAMES.share(session["session_dir"])
    token = bytes.fromhex(session.pop("token"))
    connection = ClusterConnection(ClusterAddress(tuple(session["gcs_endpoints"]), token, session))
    connection.kept_links = KeptLinks()
    app = build_app(connection, on_loopback=is_loopback(listener.getsockname()[0]))
    gc.freeze()
    # Connections leave cycles behind, and full collections skip the frozen imports. With the usual first threshold, the
    # answers of a thousand nodes would be scanned again and again while they are decoded.
    gc.set_threshold(10_000, 2, 2)
    gc.enable()

    def tidy() -> None:
        with contextlib.suppress(FtrayError):
            forget_dead_dashboards(connection)

    threading.Thread(target=tidy, daemon=True).start()
    trio.run(serve, app, listener, session.get("tls_dir", ""))
