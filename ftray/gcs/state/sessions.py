"""Client sessions: the last result of each client, so that a retry takes effect once.

Role: pure. Each process draws a new client id (workers and drivers use their worker id) and numbers its commands. It
has one in flight, and retries with the same number until any replica returns a result. So one result per client is
enough.

The command's checksum is stored with the result. A different command with the same id and number is rejected and
changes nothing. Ids are random, so only a program that copies one can cause this. If it gets ahead of the real client's
numbers, it takes over the session: the real client's commands then fail as stale, and never get the other's results.

Rules: a client is forgotten when its process is known to be dead, by ForgetClients, or as the least recently active one
above `CLIENTS_MAX`. The latest `FORGOTTEN_MAX` forgotten ids stay barred, because a duplicate still in flight would
otherwise take effect twice.

Rejected: expiry by time (the state machine has no clock); opening a session first (an extra round trip for each new
process); keeping all results since the last acknowledged one (unbounded for pipelining clients).
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

import msgspec

from ftray.gcs.state.tables import Code, Result

CLIENTS_MAX = 100_000
FORGOTTEN_MAX = 20_000
"""A duplicate command is in flight for seconds, or minutes after a partition."""
CLIENT_ID_BYTES_MAX = 64
SEQUENCE_MAX = (1 << 63) - 1


def checksum_of(command: bytes) -> int:
    """The checksum of a command's bytes; never 0."""
    return zlib.crc32(command) or 1


class Sessions(msgspec.Struct, eq=False):
    """Last sequence number and result of each client."""

    last: dict[bytes, tuple[int, Result, int]] = {}
    """Number, result and checksum (0: unknown) of the last command, least recently active client first."""
    forgotten: dict[bytes, None] = {}

    def recall(self, client_id: bytes, sequence: int, revision: int, checksum: int = 0) -> Result | None:
        """The result for a command that must not be applied (again); None if it is new."""
        if not 1 <= len(client_id) <= CLIENT_ID_BYTES_MAX or not 0 <= sequence <= SEQUENCE_MAX:
            return Result(
                Code.INVALID,
                f"a client id of {len(client_id)} bytes (1 to {CLIENT_ID_BYTES_MAX} are allowed) or a sequence number "
                f"out of 0..2**63-1 ({sequence})",
                revision,
            )
        known = self.last.get(client_id)
        if known is not None:
            if sequence > known[0]:
                return None
            if sequence == known[0]:
                if checksum and known[2] and checksum != known[2]:
                    return Result(
                        Code.STALE,
                        f"client {client_id.hex()} has used the sequence number {sequence} for another command: two "
                        "processes use the same client id. This command was not carried out; take a new client id",
                        revision,
                    )
                return known[1]
            return Result(
                Code.STALE,
                f"client {client_id.hex()} has had the result of command {known[0]} already, that of {sequence} is "
                "not kept: one command may be in flight",
                revision,
            )
        if client_id in self.forgotten:
            return Result(
                Code.SESSION_EXPIRED,
                f"client {client_id.hex()} was forgotten (its process was reported dead, or it was silent for long): "
                "take a new client id, and read what became of the last command",
                revision,
            )
        return None

    def record(self, client_id: bytes, sequence: int, result: Result, checksum: int = 0) -> None:
        self.last.pop(client_id, None)
        self.last[client_id] = (sequence, result, checksum)
        if len(self.last) > CLIENTS_MAX:
            self.forget([next(iter(self.last))])

    def forget(self, client_ids: Iterable[bytes]) -> int:
        """Bars the clients. Returns how many had a session."""
        had = 0
        for client_id in client_ids:
            had += self.last.pop(client_id, None) is not None
            self.forgotten.pop(client_id, None)
            self.forgotten[client_id] = None
        while len(self.forgotten) > FORGOTTEN_MAX:
            del self.forgotten[next(iter(self.forgotten))]
        return had
