"""A node's reply to a connection for a process that is not running."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.wire_hosts import Recorder, install_clock, make_reactor, settle

from ftray.base.wire.handover import Handover
from ftray.base.wire.handshake import ROLE_PEER
from ftray.base.wire.reactor import Link


@pytest.mark.parametrize("awaits_successor", [False, True])
def test_a_process_with_a_pending_successor_is_not_reported_as_gone(
    awaits_successor: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_clock(monkeypatch)
    node = make_reactor()
    client = make_reactor()
    handover = Handover(node, lambda process: "", lambda process: awaits_successor)
    endpoint = node.listen(f"unix:{tmp_path}/s", handover.accept)
    failed: list[bool] = []

    def told(link: Link, reason: str, refused: bool) -> None:
        failed.append(refused)
        client.drop(link, reason)

    client.dial(endpoint, ROLE_PEER, Recorder(), told, process=bytes(16))
    settle(node, client)
    assert failed == [not awaits_successor]
    for each in (node, client):
        each.close()
