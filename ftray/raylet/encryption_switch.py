"""Keeps a cluster from staying unencrypted because its heads were once started with `--no-tls`.

Role: shell, under the reactor's lock. The cluster's stored settings are otherwise those of its first start, and a node
reads them only when it joins. For `encrypt_links` the head that has started last decides, also for running nodes.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import msgspec

from ftray.base.wire.channels import is_encrypted
from ftray.base.wire.endpoints import AF_UNIX
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import CLUSTER
from ftray.gcs.state.tables import Change, KvRecord, Table, kv_key
from ftray.raylet.session.spec import NodeSpec

log = logging.getLogger("ftray.raylet")

SETTING = "encrypt_links"


def settle_encryption(
    reactor: Reactor, gcs: GcsClient, spec: NodeSpec, cluster_id: bytes, settings: dict[str, Any]
) -> None:
    """Takes the cluster's stored settings before the node adopts them. A head puts its own choice into them."""
    if spec.head and settings.get(SETTING) != reactor.config.encrypt_links:
        settings[SETTING] = reactor.config.encrypt_links
        gcs.command(KvPut(CLUSTER, b"id", msgspec.msgpack.encode((cluster_id, settings)), True), lambda result: None)
    elif not spec.head and settings.get(SETTING) == 0 and SETTING not in spec.config:
        gcs.watch((Table.KV,), (kv_key(CLUSTER, b"id"),), partial(_on_settings, reactor))


def _on_settings(reactor: Reactor, change: Change) -> None:
    if reactor.config.encrypt_links or not isinstance(change.record, KvRecord):
        return
    if msgspec.msgpack.decode(change.record.value)[1].get(SETTING):
        log.warning("a head has started without --no-tls, so this node now encrypts its links")
        reactor.config = msgspec.structs.replace(reactor.config, encrypt_links=1)
        for link in list(reactor.links.values()):
            if link.incoming and not link.closed and link.sock.family != AF_UNIX and not is_encrypted(link.sock):
                reactor.drop(link, "it is not encrypted")  # Its peer connects again.
