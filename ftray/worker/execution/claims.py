"""What a worker records in its scoreboard (`store/scoreboard.py`) for one lease: claims and unsent replies.

Role: shell, in workers, under the channels' lock. `TaskReceiver.next` claims each task before it starts.

Rule: a task may hang with the GIL, or crash. So it starts only when all queued output for its owner is in the socket or
in the scoreboard. That takes only replies with plain values, which mean the same whenever they arrive. A reply with
references or stored objects must be read before the worker's death is handled, so it is written to the socket.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

from ftray.base.wire.frames import PREFIX
from ftray.base.wire.messages import Message, TaskDone, TaskReturns, encode
from ftray.base.wire.reactor import Link
from ftray.store.scoreboard import REPLIES_BYTES, Scoreboard


def is_plain(reply: Message) -> bool:
    """Whether a reply has only inline values without references, and depends on no other message."""
    if type(reply) is TaskReturns:
        return not (reply.returns or reply.yielded or reply.exits)
    return type(reply) is TaskDone


class Claims:
    """The pushes of one lease. `wake` wakes the thread that runs them."""

    __slots__ = ("lease_id", "scoreboard", "link", "number", "removed", "replies_bytes")

    def __init__(self, link: Link, lease_id: int, scoreboard: Scoreboard, wake: Callable[[], None]) -> None:
        self.link = link
        self.lease_id = lease_id
        self.scoreboard = scoreboard
        self.number = 0
        """The latest push that has started."""
        self.removed: set[int] = set()
        """Later pushes that have left the queue: they were recalled or cancelled."""
        self.replies_bytes = 0
        """The size of the replies in the scoreboard. If the link's output has this size, all of it is there."""
        link.on_drained = lambda link: wake()

    def queued_numbers(self) -> Iterator[int]:
        """The numbers of the pushes in the queue, in order."""
        return (number for number in count(self.number + 1) if number not in self.removed)

    def skip_removed(self, number: int) -> int:
        """The number of the next push in the queue, which is at least `number`."""
        while number in self.removed:
            self.removed.remove(number)
            number += 1
        return number

    def send(self, reply: Message, payload: bytes) -> None:
        """Queues a reply, and copies it to the scoreboard if it is plain and fits."""
        link = self.link
        if len(payload) > REPLIES_BYTES or link.closed or not (type(reply) is TaskDone or is_plain(reply)):
            link.send(reply, payload)
            return
        header = encode(reply)
        frame = PREFIX.pack(len(header), len(payload)) + header + payload
        link.out += frame
        if not link.dirty:
            link.dirty = True
            link.reactor.dirty.append(link)
        start = self.replies_bytes
        end = start + len(frame)
        if end <= REPLIES_BYTES:
            self.scoreboard.replies[start:end] = frame
            self.replies_bytes = end
