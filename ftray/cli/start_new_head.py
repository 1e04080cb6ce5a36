"""Prepares a running cluster for a new head, before `ftray start --head --address` starts that.

Role: shell. A cluster's only head turns into a replicated one when it is asked (`raylet/gcs_host.py`).
"""

from __future__ import annotations

from ftray.base.wire.node_queries import Replicate
from ftray.base.wire.tool_client import ToolClient, ToolError
from ftray.cli.output import NOT_FOUND, Failure, warn
from ftray.exceptions import FtrayError

TIMEOUT_S = 60.0
"""The head writes and reads its whole state."""
PROBE_TIMEOUT_S = 3.0


def prepare_cluster(endpoints: list[str], token: bytes, tls_dir: str) -> str:
    """Returns the cluster's id in hex. Raises Failure."""
    tried = []
    for endpoint in endpoints:
        where = endpoint.removeprefix("tcp:")
        try:
            ToolClient(endpoint, token, timeout_s=PROBE_TIMEOUT_S, tls_dir=tls_dir).close()
            with ToolClient(endpoint, token, timeout_s=TIMEOUT_S, tls_dir=tls_dir) as client:
                answer = client.ask(Replicate())
        except ToolError as error:
            raise Failure(f"the head at {where} cannot accept another head: {error}", "try again") from None
        except (OSError, FtrayError) as error:
            tried.append(f"{where}: {getattr(error, 'strerror', None) or error}")
            continue
        if answer["new_directory"]:
            warn(
                f"the head at {where} now keeps its state in {answer['new_directory']} on its machine. Keep the "
                "cluster's token: a head needs it as FTRAY_TOKEN to start again."
            )
        return str(answer["cluster_id"])
    raise Failure(f"no head answers ({'; '.join(tried)})", "see `ftray heads list`, and try again", NOT_FOUND)
