"""What a node says again on a new link."""

from __future__ import annotations

from ftray.base.wire.node_messages import SequencedMessage
from ftray.base.wire.resend_buffer import ResendBuffer


def test_what_is_said_again_is_as_young_as_its_link() -> None:
    recent = ResendBuffer()
    recent.acknowledged = 3
    for number in (1, 2, 3):
        recent.add(SequencedMessage(number, b""), 100.0 * number)
    recent.forget(150.0)
    assert [each.number for each in recent.resend(1000.0)] == [2, 3]
    recent.forget(999.0)  # this link may break too
    assert [each.number for each in recent] == [2, 3]
    recent.forget(1001.0)
    assert not list(recent)


def test_an_old_message_stays_until_it_is_acknowledged() -> None:
    recent = ResendBuffer()
    for number in (1, 2, 3):
        recent.add(SequencedMessage(number, b""), 100.0 * number)
    for acknowledged, left in ((0, [1, 2, 3]), (1, [2, 3]), (3, [3])):
        recent.acknowledged = acknowledged
        recent.forget(250.0)
        assert [each.number for each in recent] == left
