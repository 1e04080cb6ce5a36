"""Emulates machines with network namespaces: each cluster member has its own address on one switch.

Role: shell. Needs root; `why_not` checks the requirements. The thread that creates `Machines` moves to the switch's
namespace, with the threads and processes that it starts, until `close`. Processes started `inside` a machine run there.

Cuts are real: the sender gets a wrong MAC address for the receiver, so its packets are dropped silently. This works per
direction and per pair, without a firewall or kernel modules. ICMP errors and packet loss need `nft`.

Rule: the namespaces are anonymous. The kernel removes them with the last process and descriptor, however the program
exits, and the host's network is unaffected.

Rejected: `tc netem` and `nft` for cuts (many systems lack one or the other).
"""

from __future__ import annotations

import ctypes
import functools
import os
import shutil
import subprocess
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from chaos.harness import firewall
from ftray.exceptions import FtrayError

CLONE_NEWNET = 0x40000000
SUBNET = "10.77.0"
OWN = 254
"""The switch's address, which the harness uses."""
UNUSED_MAC = "02:00:00:00:00:01"
"""A hardware address that no machine has."""
SWITCH = "02:00:00:00:00:02"
"""The MAC address of the switch. Without a fixed MAC address the switch takes a port's, which changes when a machine is
added."""
VACANT = 3
"""This many machines stay vacant before one is reused, so that a probe of a dead node still reaches its machine."""


class MachinesError(FtrayError):
    """An operation on namespaces failed."""


def why_not() -> str:
    """Why namespaces are unavailable here, or ''."""
    if os.geteuid() != 0:
        return "namespaces need root"
    for tool in ("ip", "unshare"):
        if shutil.which(tool) is None:
            return f"the command {tool!r} is missing"
    tried = subprocess.run(["unshare", "--net", "ip", "link", "set", "lo", "up"], capture_output=True, check=False)
    return f"the system cannot create namespaces: {tried.stderr.decode().strip()}" if tried.returncode else ""


@functools.cache
def why_no_firewall() -> str:
    """Why machines cannot have the rules of `firewall.py` here, or ''."""
    if reason := why_not():
        return reason
    if shutil.which("nft") is None:
        return "the command 'nft' is missing (Debian's nftables)"
    rules = firewall.ruleset((f"{SUBNET}.1", action) for action in (*firewall.ICMP_ERRORS.values(), firewall.loss(0.5)))
    command = ["unshare", "--net", "nft", "-f", "-"]
    tried = subprocess.run(command, input=rules, capture_output=True, text=True, check=False)
    return f"the kernel refuses the firewall rules: {tried.stderr.strip()}" if tried.returncode else ""


class Machines:
    """A set of network namespaces on one bridge. Raises MachinesError."""

    def __init__(self) -> None:
        self._home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        self._spaces: dict[str, int] = {}
        self._numbers: dict[str, int] = {}
        self._vacant: deque[str] = deque()
        self._cut: set[tuple[str, str]] = set()
        self._rules: dict[int, list[tuple[str, str]]] = {}
        """The firewall rules, by namespace."""
        self._lock = threading.Lock()
        self._closed = False
        try:
            _call("unshare", CLONE_NEWNET)
            self._switch = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            _ip(
                "link set lo up",
                f"link add switch address {SWITCH} type bridge",
                f"address add {SUBNET}.{OWN}/24 dev switch",
                "link set switch up",
            )
        except BaseException:
            self.close()
            raise

    def address(self, name: str) -> str:
        """The address of a machine, which is created on first use. An empty name means the switch."""
        if not name:
            return f"{SUBNET}.{OWN}"
        with self._lock:
            if name not in self._numbers and len(self._vacant) > VACANT:
                self._rename(self._vacant.popleft(), name)
            elif name not in self._numbers:
                self._make(name, len(self._numbers) + 1)
            return f"{SUBNET}.{self._numbers[name]}"

    def vacate(self, name: str) -> None:
        """Marks a machine for reuse after its member has left permanently."""
        self._vacant.append(name)

    def _rename(self, former: str, name: str) -> None:
        self._spaces[name] = self._spaces.pop(former)
        self._numbers[name] = self._numbers.pop(former)
        self._cut = {(name if a == former else a, name if b == former else b) for a, b in self._cut}

    def _make(self, name: str, number: int) -> None:
        if number >= OWN:
            raise MachinesError(f"a run is limited to {OWN - 1} machines")
        made: list[int] = []

        def unshare() -> None:
            _call("unshare", CLONE_NEWNET)
            made.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

        thread = threading.Thread(target=unshare)
        thread.start()
        thread.join()
        if not made:
            raise MachinesError("the system cannot create more namespaces")
        self._spaces[name] = made[0]
        self._numbers[name] = number
        there = f"/proc/{os.getpid()}/fd/{made[0]}"
        port = f"port{number}"
        with self._in(self._switch):
            _ip(f"link add {port} type veth peer name eth0 netns {there}", f"link set {port} master switch up")
        with self._in(made[0]):
            _ip("link set lo up", f"address add {SUBNET}.{number}/24 dev eth0", "link set eth0 up")

    @contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Moves this thread to that machine for the length of a `with` block."""
        self.address(name)
        with self._in(self._spaces[name]):
            yield

    @contextmanager
    def _in(self, space: int) -> Iterator[None]:
        enter_network(space)
        try:
            yield
        finally:
            enter_network(self._switch)

    def cut(self, is_cut: Callable[[str, str], bool]) -> None:
        """Drops packets between the pairs for which `is_cut(sender, receiver)` is true, replacing earlier cuts."""
        commands: dict[str, list[str]] = {}
        with self._lock:
            if self._closed:
                return
            names = ["", *self._numbers]
            wanted = {(sender, receiver) for sender in names for receiver in names if is_cut(sender, receiver)}
            for sender, receiver in wanted ^ self._cut:
                entry = f"{SUBNET}.{self._numbers.get(receiver, OWN)} dev {'eth0' if sender else 'switch'}"
                # A delete needs this too: the kernel may have dropped the entry, and `ip` stops at the first failure.
                commands.setdefault(sender, []).append(f"neighbour replace {entry} lladdr {UNUSED_MAC} nud permanent")
                if (sender, receiver) not in wanted:
                    commands[sender].append(f"neighbour del {entry}")
            self._cut = wanted
            for sender, lines in sorted(commands.items(), key=lambda each: -len(each[1])):  # the victim first
                with self._in(self._spaces.get(sender, self._switch)):
                    _ip(*lines)

    def filter(self, action: Callable[[str, str], str]) -> None:
        """Applies to all further packets the `action(sender, receiver)` of `firewall.py`; an empty action lets them
        pass."""
        with self._lock:
            if self._closed:
                return
            addresses = {name: f"{SUBNET}.{number}" for name, number in {"": OWN, **self._numbers}.items()}
            for receiver in addresses:
                rules = [(address, each) for sender, address in addresses.items() if (each := action(sender, receiver))]
                space = self._spaces.get(receiver, self._switch)
                if rules != self._rules.get(space, []):
                    with self._in(space):
                        _run(["nft", "-f", "-"], firewall.ruleset(rules))
                    self._rules[space] = rules

    def close(self) -> None:
        """Returns this thread to its original namespace. Idempotent."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        enter_network(self._home)
        for space in (self._home, getattr(self, "_switch", -1), *self._spaces.values()):
            if space >= 0:
                os.close(space)


def enter_network(namespace_fd: int) -> None:
    """Moves the calling thread into a network namespace."""
    _call("setns", namespace_fd, CLONE_NEWNET)


def _call(name: str, *arguments: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, name)(*arguments):
        raise MachinesError(f"{name}: {os.strerror(ctypes.get_errno())}")


def _ip(*lines: str) -> None:
    _run(["ip", "-batch", "-"], "\n".join(lines))


def _run(command: list[str], script: str) -> None:
    done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        raise MachinesError(f"{command[0]}: {done.stderr.strip()}")
