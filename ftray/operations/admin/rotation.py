"""Rotates the tokens of a running cluster (docs/internals/tokens.md).

Role: shell. It writes each step to the GCS, and waits until every live node and every head has taken it. It keeps no
state, and the cluster works in every phase, so a later call finishes an interrupted rotation.
"""

from __future__ import annotations

from typing import NamedTuple

from ftray.base import system
from ftray.base.wire.node_queries import TakeTokenStep
from ftray.base.wire.tokens import RANDOM_BYTES, Phase, Tokens, issue
from ftray.exceptions import FtrayError
from ftray.gcs import token_steps
from ftray.gcs.state.namespaces import TOKEN_STEPS
from ftray.gcs.state.tables import NodeState, Table
from ftray.operations.admin.connection import ClusterConnection

WAIT_S = 30.0
QUERY_TIMEOUT_S = 5.0
POLL_S = 0.25
OVERLAP_S = 1.0
"""How long the old token outlasts the switch, for a command that has just read it from a token file."""


class NodesMissingError(FtrayError):
    """Some nodes have not taken a step of a rotation."""


class _Member(NamedTuple):
    endpoint: str
    node_id: bytes
    """Empty for a head whose node is not alive."""
    name: str


def read_tokens(connection: ClusterConnection) -> Tokens:
    """The tokens at the latest step, which the connection uses from then on. Raises FtrayError."""
    connection.refuse_viewer()
    known = connection.keyring.read()._replace(step=0)
    records = connection.kv_scan(TOKEN_STEPS)
    if not records:
        return Tokens(known.new)
    tokens = token_steps.follow(known, records[max(records)], connection.cluster_id())
    connection.keyring.adopt(tokens)
    return tokens


class Rotation:
    """Methods raise FtrayError. It is a NodesMissingError if a node has not answered after `wait_s`; with `force`, such
    a node is added to `left_out` instead."""

    def __init__(self, connection: ClusterConnection, wait_s: float = WAIT_S, force: bool = False) -> None:
        self._connection = connection
        self._wait_s = wait_s
        self._force = force
        self.tokens = read_tokens(connection)
        self.left_out: dict[str, str] = {}
        """The name and error of each node that was passed over, by its endpoint."""

    def switch(self, viewer_only: bool = False) -> None:
        """Begins a rotation unless one is under way, and returns when all nodes use its new token."""
        if self.tokens.phase is Phase.SETTLED:
            self._await_members()
            token = self.tokens.new
            if not viewer_only:
                token = issue(self._connection.cluster_id(), self.tokens.rotation + 1, system.urandom(RANDOM_BYTES))
            self._commit(self.tokens.offer(token))
        elif viewer_only != (self.tokens.new == self.tokens.old):
            command = "ftray token rotate" if viewer_only else "ftray token rotate --viewer"
            raise FtrayError(f"another kind of rotation is under way: finish it first, with `{command}`")
        if self.tokens.phase is Phase.OFFERED:
            self._await_members()
            self._commit(self.tokens.advance())
        self._await_members()

    def retire(self) -> None:
        """Returns when no node accepts the old token."""
        if self.tokens.phase is Phase.OFFERED:
            raise FtrayError("the old token is still in use, since a rotation was interrupted: run that command again")
        if self.tokens.phase is Phase.SWITCHED:
            system.sleep(OVERLAP_S)
            self._await_members()
            self._commit(self.tokens.advance())
        for key, record in sorted(self._connection.kv_scan(TOKEN_STEPS).items()):
            if record and key < token_steps.key_of(self.tokens.step):
                self._connection.kv_put(TOKEN_STEPS, key, b"")
        self._await_members()

    def _commit(self, tokens: Tokens) -> None:
        key = token_steps.key_of(tokens.step)
        if not self._connection.kv_put(TOKEN_STEPS, key, token_steps.encode(tokens), overwrite=False):
            raise FtrayError("another command is rotating the token: when it has ended, see `ftray token show`")
        self.tokens = tokens
        self._connection.keyring.adopt(tokens)

    def _await_members(self) -> None:
        """Waits until all members have taken the present step, including those that join meanwhile."""
        deadline = system.monotonic() + self._wait_s
        confirmed: set[_Member] = set()
        while asked := [x for x in self._members() if x not in confirmed and x.endpoint not in self.left_out]:
            errors = self._ask(asked)
            confirmed.update(each for each in asked if each not in errors)
            if errors and system.monotonic() < deadline:
                system.sleep(POLL_S)
            elif errors:
                missing = {member.endpoint: f"{member.name} ({error})" for member, error in errors.items()}
                if not self._force:
                    raise NodesMissingError(f"the rotation waits for {'; '.join(missing.values())}")
                self.left_out |= missing

    def _members(self) -> list[_Member]:
        members = [
            _Member(node.endpoint, node.node_id, f"node {node.node_id.hex()[:12]} on {node.hostname}")
            for node in self._connection.read_all(Table.NODES).values()
            if node.state is NodeState.ALIVE
        ]
        absent = sorted(set(self._connection.heads()[1]) - {each.endpoint for each in members})
        return members + [_Member(each, b"", f"the head at {each.removeprefix('tcp:')}") for each in absent]

    def _ask(self, members: list[_Member]) -> dict[_Member, str]:
        """Returns the errors that waiting may end."""
        step = self.tokens.step
        query = TakeTokenStep(token_steps.encode(self.tokens) if step else b"")
        replies = self._connection.ask([(each.endpoint, query) for each in members], QUERY_TIMEOUT_S)
        errors = {}
        for member, reply in zip(members, replies):
            if reply.error:
                errors[member] = reply.error
                continue
            answer = reply.answer()
            if answer["step"] > step:
                raise FtrayError(
                    f"{member.name} has a later token. Either another command is rotating it, or the heads' "
                    "directories were replaced by older copies; in that case restart the node"
                )
            if answer["step"] < step:
                errors[member] = "its token was retired earlier"
        return errors
