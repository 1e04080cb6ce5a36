"""A process that stands for many nodes: each has a port, and repeats the answers of one real node under its own ids.

It reads a JSON object from stdin, prints the nodes' ids and endpoints, and serves until it is killed.
"""

from __future__ import annotations

import base64
import functools
import json
import sys

from ftray.admin.connection import ClusterAddress, ClusterConnection
from ftray.config import Config
from ftray.wire.messages import ToolQuery, ToolReply
from ftray.wire.metrics import PACKED, SAMPLE_INTERVAL_S
from ftray.wire.reactor import Reactor


def with_full_window(payload, window_s, stride):
    """The real node is young, so its last sample is repeated."""
    *_, (time_s, *rest) = PACKED.iter_unpack(base64.b64decode(json.loads(payload)["packed"]))
    step_s = stride * SAMPLE_INTERVAL_S
    samples = [PACKED.pack(time_s - n * step_s, *rest) for n in range(int(window_s / step_s), -1, -1)]
    return json.dumps(json.loads(payload) | {"packed": base64.b64encode(b"".join(samples)).decode()}).encode()


class StandIn:
    def __init__(self, number, ids, ask):
        self._number = number
        self._ids = ids
        self._ask = ask
        self._answers = {}

    def own(self, real_id):
        return f"{self._number:04x}{real_id[4:]}"

    def on_message(self, link, message, payload):
        if isinstance(message, ToolQuery):
            key = message.what, json.dumps(message.arguments)
            if key not in self._answers:
                error, answer = self._ask(*key)
                for each in self._ids:
                    answer = answer.replace(each.encode(), self.own(each).encode())
                self._answers[key] = error, answer
            error, answer = self._answers[key]
            link.send(ToolReply(message.request, error), answer)

    def on_closed(self, link, reason):
        pass


def main():
    spec = json.loads(sys.stdin.readline())
    token = bytes.fromhex(spec["token"])
    connection = ClusterConnection(ClusterAddress(tuple(spec["heads"]), token))
    reactor = Reactor(Config(), token, connection.cluster_id())

    @functools.cache
    def ask(what, text):
        arguments = json.loads(text)
        (reply,) = connection.query([(spec["endpoint"], what, arguments)], 30)
        return reply.error, with_full_window(reply.payload, **arguments) if what == "utilization" else reply.payload

    nodes = {}
    for number in range(spec["count"]):
        node = StandIn(number, spec["ids"], ask)
        nodes[node.own(spec["ids"][0])] = reactor.listen("tcp:127.0.0.1:0", lambda link, node=node: node)
    print(json.dumps(nodes), flush=True)
    while True:
        reactor.poll(min(1.0, reactor.next_timer_s()))


if __name__ == "__main__":
    main()
