"""The resumable stream against its model, a pipe: whatever breaks, each end reads a prefix of what the other wrote."""

from __future__ import annotations

import random

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.operations.client.transport.stream import COPIED_BYTES_MAX, HEARTBEAT_MS, SILENCE_MS, Phase, Stream

WINDOW_BYTES = 30_000
SIDES = st.sampled_from((0, 1))


class End:
    def __init__(self) -> None:
        self.stream = Stream(0.0, float("inf"), WINDOW_BYTES)
        self.stream.attach(0.0)
        self.written = b""
        self.read = b""
        self.handled = 0
        self.incoming = b""
        """The bytes on their way to this end."""


class TwoEnds(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.ends = End(), End()
        self.now_ms = 0.0
        self.contents = random.Random(0)

    @rule(side=SIDES, size=st.sampled_from((0, 1, 40, COPIED_BYTES_MAX + 1, 2 * WINDOW_BYTES)))
    def write(self, side: int, size: int) -> None:
        data = self.contents.randbytes(size)
        self.ends[side].written += data
        self.ends[side].stream.write(data)

    @rule(side=SIDES, arrives=st.sampled_from((0, 1, 20, 50, 10_000, 10**9)))
    def transmit(self, side: int, arrives: int) -> None:
        sender, receiver = self.ends[side], self.ends[1 - side]
        if sender.stream.phase is not Phase.DETACHED:
            receiver.incoming += sender.stream.output(self.now_ms)
        data, receiver.incoming = receiver.incoming[:arrives], receiver.incoming[arrives:]
        if data and receiver.stream.phase is not Phase.DETACHED:
            new = b"".join(receiver.stream.receive(memoryview(data), self.now_ms))
            receiver.stream.hold(len(new))
            receiver.read += new

    @rule()
    def exchange(self) -> None:
        """Gives a sender the time to use all that its receiver allows."""
        for side in (0, 1, 0, 1):
            self.pass_time(HEARTBEAT_MS)
            self.transmit(side, 10**9)

    @rule(side=SIDES)
    def handle(self, side: int) -> None:
        end = self.ends[side]
        end.stream.release(len(end.read) - end.handled, self.now_ms)
        end.handled = len(end.read)

    @rule(pause_ms=st.sampled_from((30.0, HEARTBEAT_MS, SILENCE_MS)))
    def pass_time(self, pause_ms: float) -> None:
        self.now_ms += pause_ms
        for end in self.ends:
            end.stream.tick(self.now_ms)

    @rule()
    def reconnect(self) -> None:
        for end in self.ends:
            if end.stream.phase is not Phase.DETACHED:
                end.stream.detach(self.now_ms)
            end.incoming = b""
            end.stream.attach(self.now_ms)

    @invariant()
    def nothing_is_lost_repeated_or_piled_up(self) -> None:
        for sender, receiver in (self.ends, self.ends[::-1]):
            assert sender.written.startswith(receiver.read)
            assert sender.stream.acknowledged <= len(receiver.read)
            assert len(receiver.read) - receiver.handled <= WINDOW_BYTES

    def teardown(self) -> None:
        """On a connection that lasts, everything arrives and is acknowledged."""
        self.reconnect()
        for _ in range(max(end.stream.backlog_bytes for end in self.ends) // WINDOW_BYTES + 4):
            for side in (0, 1):
                self.handle(side)
                self.transmit(side, 10**9)
            self.pass_time(HEARTBEAT_MS)
        for sender, receiver in (self.ends, self.ends[::-1]):
            assert len(receiver.read) == len(sender.written) and sender.written.startswith(receiver.read)
            assert not sender.stream.backlog_bytes


TestTwoEnds = TwoEnds.TestCase
TestTwoEnds.settings = sequences(scale=2)
