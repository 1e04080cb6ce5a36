"""What an address leads to, among sessions that differ in what they listen on."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ftray.raylet.session.addresses import address_of, node_to_join, sessions_at
from ftray.raylet.session.folders import create_session, mark_whole_cluster, write_node_json, write_token


def begin(root: Path, started: float, cluster: str, *heads: str, **more: object) -> str:
    """A live session, as far as its folder tells; returns that."""
    folder = create_session(str(root))
    write_token(folder, b"t")
    endpoints = [f"tcp:{each}" for each in heads] or [f"unix:{folder}/sockets/gcs.sock"]
    node = {"pid": os.getpid(), "cluster_id": cluster, "gcs_endpoints": endpoints, "started": started}
    write_node_json(folder, node | more)
    return folder


@pytest.fixture
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("r")


def folders(address: str, root: Path) -> list[str]:
    return [each["session_dir"] for each in sessions_at(address, str(root))]


def test_auto_is_the_newest_cluster_of_ftray_start_or_else_the_newest_session(root: Path) -> None:
    assert folders("auto", root) == []
    begin(root, 1.0, "a")
    newest = begin(root, 2.0, "b")
    assert folders("auto", root) == [newest]
    begin(root, 3.0, "old", "h:1")
    heads = [begin(root, started, "new", "h:2", "h:3") for started in (4.0, 5.0)]
    begin(root, 6.0, "c")
    assert folders("auto", root) == heads[::-1], "all nodes of that cluster here"


def test_each_session_is_found_by_its_own_address(root: Path, tmp_path: Path) -> None:
    own = begin(root, 1.0, "a")
    head = begin(root, 2.0, "b", "127.0.0.1:6380", "h:2")
    for folder in (own, head):
        [session] = sessions_at(folder, str(tmp_path))
        assert folders(address_of(session), root) == [folder]
    assert address_of(session) == "127.0.0.1:6380,h:2"
    assert folders(f"unix:{own}/sockets/gcs.sock", tmp_path) == [own], "as the runtime context says it"
    for address in ("localhost:6380", "h:2", "ftray://h:2", "tcp:h:2", "h:9, h:2"):
        assert folders(address, root) == [head], address
    for address in ("h:9", str(root / "session_1"), "/"):
        assert folders(address, root) == [], address


@pytest.mark.parametrize("address", ["", "h", "h:", ":1", "h:0", "h:65536", "h:x", "h:1,", "automatic"])
def test_what_is_no_address_is_refused(address: str, root: Path) -> None:
    with pytest.raises(ValueError, match="host:port"):
        sessions_at(address, str(root))


def joined(address: str, root: Path) -> str:
    return str(node_to_join(address, sessions_at(address, str(root)), str(root))["session_dir"])


def test_a_driver_attaches_to_the_head_at_its_address(root: Path) -> None:
    head = begin(root, 1.0, "a", "127.0.0.1:1", head=True, head_count=1, cpus=0)
    node = begin(root, 2.0, "a", "localhost:1", head=False, head_count=1, cpus=2)
    assert [joined(each, root) for each in ("127.0.0.1:1", "localhost:1", "auto")] == [head, head, node]
    mark_whole_cluster(str(root), "localhost:1")
    assert joined("localhost:1", root) == node


def test_a_driver_attaches_to_one_of_several_heads_only_if_it_names_that_alone(root: Path) -> None:
    listed = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
    heads = [begin(root, 1.0, "a", *listed, head=True, head_count=3, head_endpoint=f"tcp:{x}") for x in listed[:2]]
    node = begin(root, 0.5, "a", *listed, head=False, head_count=3)
    assert [joined(each, root) for each in (*listed, ",".join(listed))] == [*heads, node, node]
