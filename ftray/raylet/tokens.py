"""A node's part in the rotation of tokens: it follows the steps in the GCS, and passes them to its processes.

Role: shell, under the reactor's lock. `admin/rotation.py` decides the steps.

Rules
- A step counts as taken only when it is in the session's files, in a head's directory, and in `--token-file`.
- Links outlive the token that has opened them, so no call fails. Those of viewers are closed, and so are those of GCS
  clients, which resend their requests if they have the new token.
- A node whose token was retired while it was away stops, since it can never rejoin.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from ftray.base.atomic_files import replace_file, unique_beside
from ftray.base.wire import keyring
from ftray.base.wire.handshake import ROLE_GCS, TOKEN_MISMATCH
from ftray.exceptions import AuthenticationError
from ftray.gcs import token_steps
from ftray.gcs.client import Watch
from ftray.gcs.state.namespaces import TOKEN_STEPS
from ftray.gcs.state.tables import Change, KvRecord, Record, Table, kv_key

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import TakeTokenStep
    from ftray.raylet.base.query_server import Query
    from ftray.raylet.node import Node

log = logging.getLogger("ftray.raylet")

LEFT_OUT = (
    "the cluster's token was rotated while this node was away: start it again with the new one in FTRAY_TOKEN, which "
    "`ftray token show` prints on a head's machine"
)


class NodeTokens:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._watch: Watch | None = None
        self._watched = b""
        self._unsaved = ""
        """Why the files lack the latest step."""

    def start(self) -> None:
        """Follows the GCS from now on."""
        self._watch = self._node.gcs.watch([Table.KV], (), self._on_change)
        self._watch_next_step()

    def on_query(self, query: Query[TakeTokenStep]) -> None:
        """Raises ValueError."""
        if query.arguments.record:
            self._follow(query.arguments.record)
        if self._unsaved:
            raise ValueError(self._unsaved)
        query.reply({"step": self._node.reactor.keyring.read().step})

    def tidy(self) -> None:
        """Call it about once a second."""
        if self._unsaved:
            self.save()
        if self._watch is not None and not self._node.gcs.connected:
            heads = self._node.gcs.heads or self._node.gcs.endpoints
            if 2 * sum(self._node.gcs.failures.get(each) == TOKEN_MISMATCH for each in heads) > len(heads):
                self._node.exit.fail(LEFT_OUT)

    def save(self) -> None:
        """Writes the tokens of a cluster that has had a rotation. `tidy` tries again after a failure."""
        tokens = self._node.reactor.keyring.read()
        if not tokens.step:
            return
        node = self._node
        text = tokens.in_use.hex().encode()
        try:
            keyring.save(node.session_dir, tokens)
            replace_file(f"{node.session_dir}/token", text, mode=0o600)
            if node.hosting is not None and node.hosting.directory:
                keyring.save(node.hosting.directory, tokens, durable=node.hosting.fsync)
                replace_file(f"{node.hosting.directory}/token", text, durable=node.hosting.fsync, mode=0o600)
            if path := node.spec.token_file:  # Several nodes may share it.
                replace_file(path, text, durable=True, mode=0o600, temporary=unique_beside(path))
        except OSError as error:
            if not self._unsaved:
                log.warning("this node cannot store the rotated token, and keeps trying: %s", error)
            self._unsaved = f"it cannot store the token: {error}"
        else:
            self._unsaved = ""

    def _watch_next_step(self) -> None:
        if self._watch is not None:
            self._node.gcs.remove_watch_key(self._watch, self._watched)
            self._watched = kv_key(TOKEN_STEPS, token_steps.key_of(self._node.reactor.keyring.read().step + 1))
            self._node.gcs.add_watch_key(self._watch, self._watched)

    def _on_change(self, change: Change) -> None:
        if not isinstance(change.record, KvRecord):
            return
        if change.record.value:
            self._on_records({change.key: change.record})
        else:  # That rotation is over.
            self._node.gcs.read_all(Table.KV, self._on_records, prefix=kv_key(TOKEN_STEPS, b""))

    def _on_records(self, records: dict[bytes, Record]) -> None:
        if records and isinstance(latest := records[max(records)], KvRecord):
            try:
                self._follow(latest.value)
            except ValueError as error:
                log.warning("a record of the token's rotation is malformed, and is ignored: %s", error)

    def _follow(self, record: bytes) -> None:
        """Raises ValueError."""
        known = self._node.reactor.keyring.read()
        try:
            tokens = token_steps.follow(known, record, self._node.info.cluster_id)
        except AuthenticationError:
            self._node.exit.fail(LEFT_OUT)
            return
        if tokens == known:
            return
        log.info("rotation %d of the tokens is %s", tokens.rotation, tokens.phase.name.lower())
        self._node.reactor.keyring.adopt(tokens)
        self.save()
        self._watch_next_step()
        self._node.reactor.call_later(0, self._close_retired_links)

    def _close_retired_links(self) -> None:
        accepted = self._node.reactor.keyring.read().with_viewers()
        for link in list(self._node.reactor.links.values()):
            if link.token and link.token not in accepted:
                is_gcs_client = link.role == ROLE_GCS and link.peer is not None and not link.peer.node_id
                if link.is_viewer or is_gcs_client:
                    self._node.reactor.drop(link, "its token was retired")
