"""The replies that a durable actor keeps under idempotency keys, and how long it keeps them.

Role: pure. It is the only code that changes the table `keyed` of the log. No step depends on the number of keys.

Rules
- The actor keeps its newest `keys_max` keys, counted from their first use.
- Large replies have a budget. The oldest give way to an error, so their keys still keep a call from running twice.
- An exception is a reply like any other, because the method may have changed the state before it raised. Only the
  call that raised it may run again, which is what its option `retry_exceptions` asks for.

Rejected: an expiry by time (a long outage would then repeat effects, and a busy actor would have no bound); comparing
the arguments of a repetition (they often contain the time).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from hashlib import blake2b

from ftray.durable.log.records import DurableLog, KeyedReply, Reply, size_of
from ftray.ids import CallKey

KEYS_DEFAULT = 1_000_000
REPLIES_BYTES_DEFAULT = 256 << 20
SMALL_BYTES = 192
"""A reply up to this `size_of`, which is a value of 128 bytes, lasts as long as its key."""
STORED_KEY_BYTES = 20


def stored_key(key: str) -> bytes:
    """The form of a key in the log: a short key itself, or else its digest."""
    data = key.encode()
    return data if len(data) < STORED_KEY_BYTES else blake2b(data, digest_size=STORED_KEY_BYTES).digest()


def misuse(key: str, first: tuple[str, int], repetition: tuple[str, int]) -> str:
    """Why a call cannot get the reply under its key, or "" if it can. A call is its method and its `num_returns`."""
    if first == repetition:
        return ""
    if first[0] == repetition[0]:
        cause = f"was first used for a call of {first[0]} with another num_returns"
    else:
        cause = f"was first used for a call of {first[0]}, so it cannot stand for a call of {repetition[0]}"
    return f"the idempotency key {key!r} {cause}. This call has had no effect. Give each operation a key of its own"


class KeyedReplies:
    def __init__(self, log: DurableLog, keys_max: int = KEYS_DEFAULT, bytes_max: int = REPLIES_BYTES_DEFAULT) -> None:
        self._table = log.keyed
        self.keys_max = keys_max
        self._bytes_max = bytes_max
        items = self._table.items
        self._order = deque(sorted(items, key=lambda key: items[key].serial))
        self._serial = items[self._order[-1]].serial if items else 0
        self._large: OrderedDict[bytes, int] = OrderedDict()
        """The sizes of the replies that count against the budget, oldest first."""
        self._large_bytes = 0
        self.released: list[bytes] = []
        """The keys of the replies with references that were dropped. The shell empties the list."""
        self.expired_count = 0
        """The number of keys that this incarnation has dropped."""
        for key in self._order:
            if (reply := items[key].reply) is not None and (size := size_of(reply)) > SMALL_BYTES:
                self._large[key] = size
                self._large_bytes += size

    def add(self, key: bytes, method: str, num_returns: int, reply: bytes | Reply, call_key: CallKey) -> None:
        """Stores the reply of a call whose method has run, and drops what exceeds the limits."""
        table = self._table
        if (former := table.items.get(key)) is None:
            serial = self._serial = self._serial + 1
            self._order.append(key)
        else:
            serial = former.serial
            self._release(key)
        raised_by = call_key if type(reply) is Reply and reply.mro else b""
        table.set(key, KeyedReply(serial, method, num_returns, reply, raised_by))
        if (size := size_of(reply)) > SMALL_BYTES:
            while self._large and self._large_bytes + size > self._bytes_max:
                self.drop_reply(next(iter(self._large)))
            self._large[key] = size
            self._large_bytes += size
        while len(self._order) > self.keys_max:
            oldest = self._order.popleft()
            self._release(oldest)
            table.remove(oldest)
            self.expired_count += 1

    def replace_reply(self, key: bytes, reply: Reply | None) -> None:
        """Replaces a reply with another form of itself."""
        former = self._table.items[key]
        self._table.set(key, KeyedReply(former.serial, former.method, former.num_returns, reply, former.raised_by))

    def drop_reply(self, key: bytes) -> None:
        """Drops a reply, and keeps its key."""
        self._release(key)
        self.replace_reply(key, None)

    def _release(self, key: bytes) -> None:
        self._large_bytes -= self._large.pop(key, 0)
        reply = self._table.items[key].reply
        if type(reply) is Reply and reply.refs:
            self.released.append(key)
