"""Finds the cluster or the node that a command targets.

Role: shell. The default is this user's newest local node. An address has the same meaning as in `init`
(`session/addresses.py`). A local node supplies the token; on a machine without one, `FTRAY_TOKEN` does.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ftray.admin.connection import ClusterAddress, ClusterConnection, locate
from ftray.cli.output import NOT_FOUND, USAGE, Failure, no_cluster
from ftray.exceptions import AuthenticationError, ClusterNotFoundError, FtrayError
from ftray.session.addresses import AUTO, sessions_at
from ftray.session.dir_lock import State
from ftray.session.folders import default_root, find_sessions
from ftray.wire.tool_client import ToolClient


@contextmanager
def connect(root: str | None, address: str | None) -> Iterator[ClusterConnection]:
    """A connection to the cluster, from any machine. Raises Failure, also for a ValueError in the block."""
    try:
        with ClusterConnection(_locate(root, address)) as connection:
            yield connection
    except ValueError as error:
        raise Failure(str(error), exit_code=USAGE) from None


def _locate(root: str | None, address: str | None) -> ClusterAddress:
    try:
        session = local_session(root, address)
    except Failure as failure:
        if failure.exit_code != NOT_FOUND or address is None or ":" not in address:
            raise
        try:
            return locate(address, root)
        except ClusterNotFoundError as error:
            raise Failure(str(error), failure.remedy.replace("run", "or run", 1), NOT_FOUND) from None
    try:
        return ClusterAddress(tuple(session["gcs_endpoints"]), bytes.fromhex(session["token"]), session)
    except (KeyError, ValueError) as error:
        raise Failure(f"{session['session_dir']}/node.json is invalid ({error!r})") from None


def local_session(root: str | None, address: str | None = None) -> dict[str, Any]:
    """The newest live session, of the cluster at `address` if that is given. Raises Failure."""
    return local_sessions(root, address)[0]


def local_sessions(root: str | None, address: str | None = None) -> list[dict[str, Any]]:
    """The matching live sessions, newest first; never empty. Raises Failure."""
    where = root or default_root()
    if address in (None, "", "local"):  # in FTRAY_ADDRESS, "local" means a new node per program
        sessions = find_sessions(where)
    else:
        assert address is not None
        try:
            sessions = sessions_at(address, where)
        except ValueError as error:
            raise Failure(str(error).replace("host:port", "HOST:PORT"), exit_code=2) from None
        if not sessions and address != AUTO:
            raise Failure(
                f"no node of the cluster at {address} runs on this machine (looked in {where})",
                "run this command on one of its machines, or join the cluster with `ftray start --address`",
                NOT_FOUND,
            )
    if not sessions:
        raise no_cluster(where, others=bool(find_sessions(where, State.ELSEWHERE)))
    return sessions


def ask(session: dict[str, Any], what: str, timeout_s: float = 10.0, **arguments: Any) -> Any:
    """Queries the session's node and returns its answer. Raises Failure."""
    pid = session.get("pid")
    try:
        token, cluster = bytes.fromhex(session["token"]), bytes.fromhex(session["cluster_id"])
        with ToolClient(session["raylet_endpoint"], token, cluster, timeout_s=timeout_s) as client:
            return client.query(what, **arguments)
    except AuthenticationError as error:
        raise Failure(f"the node (process {pid}) does not accept the token in its session folder: {error}") from None
    except TimeoutError:
        raise Failure(
            f"the node (process {pid}) does not answer within {timeout_s:g} s",
            f"it may be stopped or overloaded; see {session['session_dir']}/logs/raylet.log, "
            "or end it with `ftray stop --force`",
        ) from None
    except FtrayError as error:
        raise Failure(f"the node (process {pid}) could not answer: {error}") from None
    except (KeyError, ValueError) as error:
        raise Failure(f"{session['session_dir']}/node.json is invalid ({error!r})") from None
    except OSError as error:
        raise Failure(
            f"the node (process {pid}) can't be reached: {error.strerror or error}",
            f"see {session['session_dir']}/logs/raylet.log",
        ) from None
