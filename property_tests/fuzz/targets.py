"""The parsers that are fuzzed, by name.

Role: data. A target takes any bytes and raises only if there is a defect: an exception that the parser does not
promise, or a rule that it breaks. Its seeds are inputs that get far; the fuzzer changes them.

Rules: a target touches no file, no process and no network but a pair of sockets of its own, whatever the bytes say.
What is found becomes a test beside the parser's other tests.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from property_tests.fuzz import stored, wire, written


class Target(NamedTuple):
    run: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]


TARGETS = {
    "frames": Target(wire.frames, wire.frames_seeds),
    "handshake": Target(wire.handshake, wire.handshake_seeds),
    "messages": Target(wire.messages, wire.messages_seeds),
    "handover": Target(wire.handover, wire.handover_seeds),
    "transfers": Target(wire.transfers, wire.transfers_seeds),
    "journal": Target(stored.journal, stored.journal_seeds),
    "snapshot": Target(stored.snapshot, stored.snapshot_seeds),
    "commands": Target(stored.commands, stored.commands_seeds),
    "checkpoints": Target(stored.checkpoints, stored.checkpoints_seeds),
    "histories": Target(written.histories, written.histories_seeds),
    "schedules": Target(written.schedules, written.schedules_seeds),
    "suites": Target(written.suites, written.suites_seeds),
    "specifications": Target(written.specifications, written.specifications_seeds),
    "patterns": Target(written.patterns, written.patterns_seeds),
}
