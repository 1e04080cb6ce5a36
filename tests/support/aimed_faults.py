"""Aims the faults of a scripted simulation at messages, so that a test reaches its race whatever the timing is.

    messages = Messages()
    start = messages.before("receive", "StartActor", lambda process: partition.begin(), on=node)
    actor = Actor.remote()
    start.wait()

Use these only in the body of a `@simulated` test. Its forked process ends with the test, so nothing is undone.
"""

from __future__ import annotations

import errno

from support.processes import wait_until
from support.simulation import TIMEOUT_S

from ftray.sim.kernel.scheduler import running, sleep
from ftray.sim.kernel.sockets import Endpoint
from property_tests.searches.cluster import messages


class Aim:
    """One awaited message. `process` is its sender or receiver, or None until the message has occurred."""

    def __init__(self, event, name, action, machine):
        self.event = event
        self.name = name
        self.action = action
        self.machine = machine
        self.process = None

    def wait(self):
        """Returns the process, and fails the test if the message never occurs."""
        return wait_until(lambda: self.process, TIMEOUT_S, f"a process is about to {self.event} {self.name}")


class Messages:
    """Watches the messages of all simulated processes. A test may make only one."""

    def __init__(self):
        self._aims = []
        messages.watch(self._on_message)

    def before(self, event, name, action=lambda process: None, *, on=None):
        """Calls `action(process)` once, before a process next sends or receives a message of that type.

        `event` is "send" or "receive". With `on`, only the processes of that host count.
        """
        assert name in messages.NAMES, f"there is no message {name}"
        aim = Aim(event, name, action, on and on.machine)
        self._aims.append(aim)
        return aim

    def _on_message(self, event, name, socket):
        process = running.thread.process
        for aim in self._aims:
            is_awaited = aim.process is None and (aim.event, aim.name) == (event, name)
            if is_awaited and aim.machine in (None, process.machine):
                aim.process = process
                aim.action(process)
                sleep(0.0)  # A process that the action has frozen or killed stops here.


class Partition:
    """Stops the packets from some hosts to others. With `both_ways`, also those in the opposite direction."""

    def __init__(self, cluster, sources, targets, *, both_ways=False):
        self._network = cluster.world.cluster.network
        self._directions = [(source.machine, target.machine) for source in sources for target in targets]
        if both_ways:
            self._directions += [(target, source) for source, target in self._directions]

    def begin(self):
        self._network.cut(self._directions)

    def heal(self):
        self._network.heal(self._directions)


def isolation_of(cluster, host):
    """The partition between a host and all others."""
    others = [other for other in cluster.world.cluster.hosts if other is not host]
    return Partition(cluster, [host], others, both_ways=True)


def time_out_connections(process, host):
    """Ends a process's connections to another host at once, as a long partition would. What is under way is lost."""
    for end in list(process.fds.values()):
        if isinstance(end, Endpoint) and end.peer is not None and end.peer.machine is host.machine:
            end.receive_end(errno.ETIMEDOUT)


def fork_server_of(host):
    """The process that starts and kills a node's workers. While it is frozen, the node can do neither."""
    (fork_server,) = host.process.children.values()
    return fork_server
