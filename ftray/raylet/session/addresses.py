"""Resolves an address to live sessions on this machine, for `init` and the CLI.

    auto                    the newest cluster of `ftray start`; without one, the newest session of a program
    HOST:PORT[,HOST:PORT]   the cluster whose head (or one of them) listens there
    /tmp/.../session_...    the session with this folder: that of a program listens on unix sockets only

Role: shell, like `folders.py`. Internal endpoints (`tcp:HOST:PORT`, `unix:PATH`) are also accepted.

Rejected: a TCP port per session (anyone who can connect could guess tokens); the driver's pid (pids are reused).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from ftray.base.wire.endpoints import split_address
from ftray.base.wire.resolver import NAMES
from ftray.raylet.session.dir_lock import State
from ftray.raylet.session.own_address import is_local

AUTO = "auto"
FORMS = "'auto', 'host:port' (of each head, with commas), or a session's folder"
_HEAD_SOCKET = "/sockets/gcs.sock"


def address_of(session: Mapping[str, Any]) -> str:
    """The address of a session, from its `gcs_endpoints` and `session_dir`."""
    heads = [each.removeprefix("tcp:") for each in session["gcs_endpoints"] if each.startswith("tcp:")]
    return ",".join(heads) or str(session["session_dir"])


def sessions_at(address: str, root: str, state: State = State.HERE, orphans: bool = True) -> list[dict[str, Any]]:
    """The live sessions of one cluster, newest first, if any. Raises ValueError for an invalid address.

    Sessions in state ELSEWHERE cannot be joined. `root` is searched unless the address names a folder. Without
    `orphans`, that search passes over the nodes whose cluster is gone.
    """
    from ftray.raylet.session.folders import find_sessions, read_session  # A driver that starts its node needs none.

    address = address.strip().removeprefix("ftray://")
    if is_url(address):
        raise ValueError(f"{address!r:.200} is a dashboard's URL: give a head's HOST:PORT, which `ftray status` shows")
    if address.startswith("ray://"):
        raise ValueError(f"{address!r:.200} is for Ray Client: write ftray:// and a head's port, 6380 by default")
    folder = _folder(address)
    if folder:
        session = read_session(folder, state)
        return [session] if session is not None else []
    wanted = set() if address == AUTO else {_head(part.strip()) for part in address.split(",")}
    sessions = [each for each in find_sessions(root, state) if not each.get("private")]  # It ends with its program.
    sessions = [each for each in sessions if orphans or not each.get("orphaned")]
    if address != AUTO:
        sessions = _with_head(sessions, wanted)
    started = [each for each in sessions if started_by_cli(each)]
    if not started:
        return sessions[:1]
    return [each for each in started if each.get("cluster_id") == started[0].get("cluster_id")]


def node_to_join(address: str, sessions: list[dict[str, Any]], root: str) -> dict[str, Any]:
    """Which of `sessions_at(address, root)` a driver attaches to: the head that is at the address, if it names one.

    Otherwise nodes with CPUs come first, then those that are no heads, so that the driver outlives a head."""
    from ftray.raylet.session.folders import find_sessions, whole_cluster_address

    address = address.strip().removeprefix("ftray://")
    if names_heads(address) and "," not in address and address != whole_cluster_address(root):
        # `sessions` lacks the head if another node knows it by the given name, and it calls itself otherwise.
        cluster_id = sessions[0].get("cluster_id")
        heads = [each for each in find_sessions(root) if each.get("head") and each.get("cluster_id") == cluster_id]
        alone = [{"gcs_endpoints": _own_endpoints(each), "session": each} for each in heads]
        if found := _with_head(alone, {_head(address)}):
            return dict(found[0]["session"])
    first = min(sessions, key=lambda each: (not each.get("cpus", 1), bool(each.get("head"))))
    return dict(first)


def _own_endpoints(head: Mapping[str, Any]) -> list[str]:
    if "head_endpoint" in head:
        return [head["head_endpoint"]]
    return list(head["gcs_endpoints"]) if head.get("head_count", 1) == 1 else []


def describe_local_clusters(root: str) -> str:
    """Ends an error about an address that no local node has: it may be a mistyped one of these. Or empty."""
    from ftray.raylet.session.folders import find_sessions

    members = [each for each in find_sessions(root) if started_by_cli(each) and not each.get("orphaned")]
    known = {each.get("cluster_id"): address_of(each) for each in reversed(members)}
    if not known:
        return ""
    return f". If you meant a cluster on this machine, correct the address or its port: {' or '.join(known.values())}"


def started_by_cli(session: Mapping[str, Any]) -> bool:
    """Whether `ftray start` created the session: it listens on TCP, or has joined one that does."""
    if session.get("private"):
        return False
    return any(str(endpoint).startswith("tcp:") for endpoint in session.get("gcs_endpoints", ()))


def is_url(address: str) -> bool:
    """Whether the address has the scheme of a dashboard. `admin/dashboard_client.py` finds its cluster."""
    return address.strip().lower().removeprefix("ftray+").startswith(("http://", "https://"))


def names_heads(address: str) -> bool:
    """Whether the address is HOST:PORT of heads, which another machine can use too."""
    address = address.strip().removeprefix("ftray://")
    return address != AUTO and not _folder(address)


def _folder(address: str) -> str:
    """The session folder that the address names, or ''."""
    path = address.removeprefix("unix:")
    if path == address and os.sep not in path:
        return ""
    return os.path.abspath(path.removesuffix(_HEAD_SOCKET))


def _head(part: str) -> tuple[str, int]:
    host, _, port = part.removeprefix("tcp:").rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"{part!r} is not a valid address: it must be {FORMS}")
    return split_address(part)


def _with_head(sessions: list[dict[str, Any]], wanted: set[tuple[str, int]]) -> list[dict[str, Any]]:
    """The sessions that list one of these heads, by the same host name or else by an alias."""
    pairs = [
        (session, host, known)
        for session in sessions
        for known, known_port in _heads_of(session)
        for host, port in wanted
        if port == known_port
    ]
    found = [session for session, host, known in pairs if host == known]
    if not found:
        addresses = NAMES.wait([host for _, *hosts in pairs for host in hosts])
        found = [session for session, host, known in pairs if _same_host(addresses[host], addresses[known])]
    return [session for session in sessions if session in found]


def _heads_of(session: Mapping[str, Any]) -> list[tuple[str, int]]:
    try:
        return [split_address(each) for each in session.get("gcs_endpoints", ()) if each.startswith("tcp:")]
    except ValueError:
        return []


def _same_host(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    return bool(set(one) & set(other)) or (any(map(is_local, one)) and any(map(is_local, other)))
