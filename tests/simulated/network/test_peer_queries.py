"""Queries from one driver or worker to another are answered, whatever happens to the link or the peer."""

from __future__ import annotations

import socket

from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base.wire.messages import ClientQuery
from ftray.base.wire.peer_messages import PeerQuery
from ftray.features.current_core import get_core


class Echo(PeerQuery):
    what = "echo"
    data: bytes


class Unserved(PeerQuery):
    what = "unserved"


@ftray.remote(num_cpus=0)
class Server:
    """Holds its replies back until `answer` is called."""

    def start(self):
        core = get_core()
        self.asked = []
        core.peers.serve(Echo, lambda peer, query, reply: self.asked.append((query, reply)))
        return core.runtime.worker_id, core.runtime.endpoint

    def count(self):
        return len(self.asked)

    def answer(self):
        runtime = get_core().runtime
        with runtime.lock:
            for query, reply in self.asked:
                reply(query.data)
            runtime.flush()


def ask(query):
    """Returns a new server, the line to it, and the list that gets the replies."""
    core = get_core()
    server = Server.remote()
    replies = []
    address = ftray.get(server.start.remote())
    with core.runtime.lock:
        line = core.peers.link_to(*address)
        core.peers.ask(line, query, replies.append)
        core.runtime.flush()
    return server, line, replies


def wait_for_queries(server, count):
    wait_until(lambda: ftray.get(server.count.remote()) == count, what=f"{count} queries to arrive")


@simulated(nodes=0, driver_cpus=1)
def test_a_query_is_repeated_on_a_new_link_and_answered_once(cluster):
    server, line, replies = ask(Echo(b"data"))
    wait_for_queries(server, 1)
    line.link.sock.shutdown(socket.SHUT_RDWR)
    wait_for_queries(server, 2)
    ftray.get(server.answer.remote())
    wait_until(lambda: replies, what="the reply")
    assert replies == [b"data"]


@simulated(nodes=0, driver_cpus=1)
def test_a_query_fails_when_its_peer_dies(cluster):
    server, _, replies = ask(Echo(b"data"))
    wait_for_queries(server, 1)
    ftray.kill(server)
    wait_until(lambda: replies == [None], what="the query to fail")


@simulated(nodes=0, driver_cpus=1)
def test_an_unknown_query_is_refused_and_a_malformed_one_closes_its_link(cluster):
    server, line, replies = ask(Unserved())
    wait_until(lambda: replies == [None], what="the refusal")
    runtime = get_core().runtime
    link = line.link
    with runtime.lock:
        link.send(ClientQuery(0, Echo.what, {"data": 1}))
        runtime.flush()
    wait_until(lambda: link.closed, what="the peer to close the link")
    assert ftray.get(server.count.remote()) == 0
