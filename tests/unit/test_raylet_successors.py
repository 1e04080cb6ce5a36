"""A draining node finds a successor for an owner although other nodes are slow and links break."""

from __future__ import annotations

from types import SimpleNamespace

from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.drain.successors import Successors
from ftray.raylet.workers.pool import WorkerPool
from ftray.wire.messages import SuccessorReady, TransferOwnership
from ftray.wire.node_messages import StartSuccessor, SuccessorStarted

OWNER, JOB = b"w" * 16, b"job."
HERE, OTHER, THIRD = b"h" * 16, b"o" * 16, b"t" * 16
CLIENT = SimpleNamespace(generation=0, worker_id=OWNER, job_id=JOB, driver=False, endpoint="unix:/w")


class Link:
    def __init__(self):
        self.sent = []

    def send(self, message, payload=b""):
        self.sent.append(message)


class Node:
    """The collaborators of `Successors`, with timers that the test fires."""

    def __init__(self, draining):
        self.timers, self.forked, self.questions, self.replies = [], [], [], []
        self.responsive = {}
        self.peers = {each: SimpleNamespace(node_id=each, link=Link()) for each in (OTHER, THIRD)}
        self.successors = Successors(
            reactor=SimpleNamespace(call_later=lambda ms, call: self.timers.append(call), now_ms=float),
            status=NodeStatus(draining=draining),
            gcs=SimpleNamespace(node_id=HERE, command=lambda command, done: done(None)),
            clients=Clients(),
            processes=SimpleNamespace(by_id={}, fork=lambda worker_id, successor: self.forked.append(worker_id)),
            pool=WorkerPool(1, 0, 1_000),
            exits={},
            peers=SimpleNamespace(
                alive=self.peers, outdated=(), broadcast=id, reply=lambda *sent: self.replies.append(sent)
            ),
            loads=SimpleNamespace(request_all=lambda done, timeout_ms: self.questions.append(done)),
            store=SimpleNamespace(owner_at=lambda *_: None),
            demand=SimpleNamespace(
                view=SimpleNamespace(staying=lambda: self.responsive), has_staying_peer=lambda: True
            ),
            jobs=SimpleNamespace(with_job=lambda job_id, then: then()),
            records=SimpleNamespace(own={}, holder=b"", forget=id, held_for=lambda worker_id: None),
        )

    def tick(self):
        for _ in range(3):
            timers, self.timers = self.timers, []
            for call in timers:
                call()


def node_whose_owner_has_exited():
    node = Node(draining=True)
    node.successors.on_owner_state(CLIENT, TransferOwnership((b"holder",), False), b"state")
    assert node.successors.on_client_gone(CLIENT)
    return node


def test_the_request_waits_while_all_other_nodes_are_suspect():
    node = node_whose_owner_has_exited()
    node.tick()
    assert node.successors.is_pending(OWNER)
    node.responsive = {OTHER: 0.0}
    node.tick()
    assert node.peers[OTHER].link.sent == [StartSuccessor(OWNER, JOB)]


def test_the_request_is_repeated_on_a_new_link_and_goes_elsewhere_only_after_a_death():
    node = node_whose_owner_has_exited()
    node.responsive = {OTHER: 0.0, THIRD: 0.5}
    node.tick()
    node.peers[OTHER].link, node.responsive = None, {THIRD: 0.5}
    node.tick()
    node.peers[OTHER].link = Link()
    node.tick()
    assert (node.peers[OTHER].link.sent, node.peers[THIRD].link.sent) == ([StartSuccessor(OWNER, JOB)], [])
    node.successors.on_node_death(node.peers.pop(OTHER))
    assert node.peers[THIRD].link.sent == [StartSuccessor(OWNER, JOB)]
    node.successors.on_hosted(None, SuccessorStarted(OWNER))
    node.tick()
    assert not node.successors.pending() and not node.timers


def test_a_repeated_request_is_answered_again_and_starts_no_second_successor():
    node = Node(draining=False)
    node.successors.on_host_request(SimpleNamespace(peer=OTHER), StartSuccessor(OWNER, JOB), b"state")
    node.successors.on_host_request(SimpleNamespace(peer=OTHER), StartSuccessor(OWNER, JOB), b"state")
    node.successors.on_inherited(CLIENT, SuccessorReady())
    node.successors.on_client_gone(CLIENT)  # nobody needs it any more
    node.successors.on_host_request(SimpleNamespace(peer=OTHER), StartSuccessor(OWNER, JOB), b"state")
    assert (node.forked, node.replies) == ([OWNER], [])
    node.questions[-1]()  # all nodes know of it
    assert node.replies == [(OTHER, SuccessorStarted(OWNER))]
