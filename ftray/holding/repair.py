"""Gives the state of a durable actor that is not running a full set of holders.

Role: shell, under the reactor's lock. Its rank is below that of the next incarnation's worker, which may fence it at
any step.
"""

from __future__ import annotations

from ftray.gcs.state.holder_records import VERSION, Holders
from ftray.holding.directory import Directory
from ftray.holding.reader import Found, StateReader
from ftray.holding.writer import StateWriter
from ftray.wire.reactor import Reactor


class Repair:
    def __init__(self, reactor: Reactor, directory: Directory, node_id: bytes, rank: bytes, to_disk: bool) -> None:
        self.ended = False
        self._reactor, self._directory, self._rank, self._to_disk = reactor, directory, rank, to_disk
        self._step: StateReader | StateWriter | None = StateReader(
            reactor, directory, node_id, rank, self._on_found, self.end
        )

    def _on_found(self, found: Found) -> None:
        if found.error:
            self.end()
        elif found.parts:
            self._step = StateWriter(
                self._reactor, self._directory, self._rank, found, self._to_disk, self.end, self.end
            )
        else:  # A worker died before its first record. This one makes the copies that it left obsolete.
            self._directory.write_holders(Holders(VERSION, self._rank, (), 0), self.end)

    def end(self, reason: str = "") -> None:
        """Idempotent."""
        step, self._step, self.ended = self._step, None, True
        self._directory.close()
        if step is not None:
            step.close()
