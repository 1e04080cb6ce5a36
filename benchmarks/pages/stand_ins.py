"""A process that simulates many nodes: each has a port, and repeats the answers of one real node under its own ids.

The process reads a JSON object from stdin, prints the nodes' ids and endpoints, and serves until it is killed.
"""

from __future__ import annotations

import base64
import functools
import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

from ftray.base.config import Config
from ftray.base.wire.messages import ToolQuery, ToolReply
from ftray.base.wire.metrics import PACKED, SAMPLE_INTERVAL_S
from ftray.base.wire.queries import NamedQuery
from ftray.base.wire.reactor import Reactor
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection


def with_full_window(payload: bytes, window_s: float, stride: int) -> bytes:
    """Fills a whole window of metrics with the last sample, because the real node is younger than the window."""
    *_, (time_s, *rest) = PACKED.iter_unpack(base64.b64decode(json.loads(payload)["packed"]))
    step_s = stride * SAMPLE_INTERVAL_S
    samples = [PACKED.pack(time_s - n * step_s, *rest) for n in range(int(window_s / step_s), -1, -1)]
    return json.dumps(json.loads(payload) | {"packed": base64.b64encode(b"".join(samples)).decode()}).encode()


class StandIn:
    """The handler of one simulated node's connections."""

    def __init__(self, number: int, ids: Sequence[str], ask: Callable[[str, str], tuple[str, bytes]]) -> None:
        self._number = number
        self._ids = ids
        self._ask = ask
        self._answers: dict[tuple[str, str], tuple[str, bytes]] = {}

    def own(self, real_id: str) -> str:
        return f"{self._number:04x}{real_id[4:]}"

    def on_message(self, link: Any, message: Any, payload: Any) -> None:
        if isinstance(message, ToolQuery):
            key = message.what, json.dumps(message.arguments)
            if key not in self._answers:
                error, answer = self._ask(*key)
                for each in self._ids:
                    answer = answer.replace(each.encode(), self.own(each).encode())
                self._answers[key] = error, answer
            error, answer = self._answers[key]
            link.send(ToolReply(message.request, error), answer)

    def on_closed(self, link: Any, reason: Any) -> None:
        pass

    def accept(self, link: Any) -> StandIn:
        return self


def main() -> None:
    spec = json.loads(sys.stdin.readline())
    token = bytes.fromhex(spec["token"])
    connection = ClusterConnection(ClusterAddress(tuple(spec["heads"]), token))
    reactor = Reactor(Config(), token, connection.cluster_id())

    @functools.cache
    def ask(what: str, text: str) -> tuple[str, bytes]:
        arguments = json.loads(text)
        (reply,) = connection.ask([(spec["endpoint"], NamedQuery(what, arguments))], 30)
        payload = reply.payload or b""
        return reply.error, with_full_window(payload, **arguments) if what == "utilization" else payload

    nodes = {}
    for number in range(spec["count"]):
        node = StandIn(number, spec["ids"], ask)
        nodes[node.own(spec["ids"][0])] = reactor.listen("tcp:127.0.0.1:0", node.accept)
    print(json.dumps(nodes), flush=True)
    while True:
        reactor.poll(min(1.0, reactor.next_timer_s()))


if __name__ == "__main__":
    main()
