"""A draining node finds a successor for an owner although other nodes are slow and links break."""

from __future__ import annotations

from types import SimpleNamespace

from ftray.raylet.drain.successors import Heirs
from ftray.wire.messages import Bequeath
from ftray.wire.node_messages import HostOwner, OwnerHosted

OWNER, JOB = b"w" * 16, b"job."
HERE, OTHER, THIRD = b"h" * 16, b"o" * 16, b"t" * 16
CLIENT = SimpleNamespace(worker_id=OWNER, job_id=JOB, driver=False, endpoint="unix:/w")


class Link:
    def __init__(self):
        self.sent = []

    def send(self, message, payload=b""):
        self.sent.append(message)


class Node:
    """What `Heirs` uses of a raylet, with timers that the test fires."""

    def __init__(self, draining):
        self.node_id, self.stopping = HERE, False
        self.timers, self.forked, self.questions = [], [], []
        self.heard = {}
        self.others = {each: SimpleNamespace(node_id=each, link=Link()) for each in (OTHER, THIRD)}
        self.reactor = SimpleNamespace(call_later=lambda ms, call: self.timers.append(call), now_ms=float)
        self.clients = SimpleNamespace(jobs={})
        self.processes = SimpleNamespace(by_id={}, fork=self.forked.append)
        self.draining = SimpleNamespace(on=draining, others=lambda: len(self.others))
        self.cluster = SimpleNamespace(
            others=self.others, dividing=SimpleNamespace(view=SimpleNamespace(staying=lambda: self.heard)),
            ask_loads=lambda done, limit_ms: self.questions.append(done),
        )  # fmt: skip
        self.visitors = SimpleNamespace(links={OTHER: Link()})
        self.leases = SimpleNamespace(pool=SimpleNamespace(started=lambda *_: None))
        self.store = SimpleNamespace(owner_at=lambda *_: None)
        self.vouching = SimpleNamespace(goes_on=lambda *_: None)
        self.gcs = SimpleNamespace(command=lambda command, done: done(None))
        self.heirs = Heirs(self)

    def tick(self):
        for _ in range(3):
            timers, self.timers = self.timers, []
            for call in timers:
                call()


def node_whose_owner_has_exited():
    node = Node(draining=True)
    node.heirs.left(CLIENT, Bequeath((b"holder",), False), b"will")
    assert node.heirs.client_gone(CLIENT)
    return node


def test_the_request_waits_while_all_other_nodes_are_suspect():
    node = node_whose_owner_has_exited()
    node.tick()
    assert node.heirs.is_coming(OWNER)
    node.heard = {OTHER: 0.0}
    node.tick()
    assert node.others[OTHER].link.sent == [HostOwner(OWNER, JOB)]


def test_the_request_is_repeated_on_a_new_link_and_goes_elsewhere_only_after_a_death():
    node = node_whose_owner_has_exited()
    node.heard = {OTHER: 0.0, THIRD: 0.5}
    node.tick()
    node.others[OTHER].link, node.heard = None, {THIRD: 0.5}
    node.tick()
    node.others[OTHER].link = Link()
    node.tick()
    assert (node.others[OTHER].link.sent, node.others[THIRD].link.sent) == ([HostOwner(OWNER, JOB)], [])
    del node.others[OTHER]
    node.heirs.node_died(OTHER, "killed")
    assert node.others[THIRD].link.sent == [HostOwner(OWNER, JOB)]
    node.heirs.hosted(OwnerHosted(OWNER))
    node.tick()
    assert not node.heirs.coming() and not node.timers


def test_a_repeated_request_is_answered_again_and_starts_no_second_successor():
    node = Node(draining=False)
    node.heirs.host(OTHER, HostOwner(OWNER, JOB), b"will")
    node.heirs.host(OTHER, HostOwner(OWNER, JOB), b"will")
    node.heirs.inherited(CLIENT)
    node.heirs.client_gone(CLIENT)  # nobody needs it any more
    node.visitors.links[OTHER] = link = Link()
    node.heirs.host(OTHER, HostOwner(OWNER, JOB), b"will")
    assert (node.forked, link.sent) == ([OWNER], [])
    node.questions[-1]()  # all nodes have heard of it
    assert link.sent == [OwnerHosted(OWNER)]
