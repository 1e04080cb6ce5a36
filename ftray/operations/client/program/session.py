"""Starts a client's session.

Role: shell. It imports little, and asks for a proxy first. The runtime is then imported while the proxy starts.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ftray.base.config import config_from
from ftray.base.importing import load
from ftray.operations.client.transport.admission import REQUEST_BYTES_MAX, Program
from ftray.operations.client.transport.dialling import Dialler

if TYPE_CHECKING:
    from ftray.operations.client.program.core import ClientCore

GRACE = "client_grace_ms"
ARGV_BYTES_MAX = REQUEST_BYTES_MAX // 2


def connect(
    address: str,
    namespace: str,
    log_to_driver: bool,
    runtime_env: Mapping[str, Any] | None,
    system_config: Mapping[str, Any],
) -> tuple[ClientCore, dict[str, Any]]:
    """Returns the session's core, and the description of its proxy's node. Raises the errors of `init`."""
    dialler = Dialler(address)
    has_own_grace = GRACE in system_config or f"FTRAY_{GRACE.upper()}" in os.environ
    grace_ms = config_from(os.environ, system_config).client_grace_ms if has_own_grace else None
    paths = load("ftray.owner.shell.rpc.import_paths")
    argv = tuple(os.fsencode(str(each)) for each in sys.argv)
    if sum(len(each) + 3 for each in argv) > ARGV_BYTES_MAX:  # MessagePack adds up to three bytes to each.
        argv = argv[:1]
    program = Program(argv, namespace, log_to_driver, paths.first(), paths.current_folder(), grace_ms)
    sock = dialler.open(program, meanwhile=lambda: load("ftray.operations.client.program.core"))
    core = load("ftray.operations.client.program.core").ClientCore(dialler, log_to_driver)
    return core, {**core.connect(sock, runtime_env), "client_address": address}
