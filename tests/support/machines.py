"""Machines made of Linux namespaces, on which it can be tested what a network between them changes; and containers,
which share all files with this machine, but have process ids of their own.

A machine has an address, processes, a host name, `/tmp` and `/dev/shm` of its own; all hang on one switch.

    with network(3) as (a, b, c):
        a.ftray("start", "--head", "--host", a.address)
        with outage([b], "host-unreachable"):
            ...
        c.set_latency(rtt_ms=150)
        c.names["head"] = a.address6
        b.power_off()
        b.power_on()

A test is skipped, with the reason, when it asks for something that this system cannot provide.

Rule: nothing here has a name outside, neither namespaces nor folders, and the first process of each ends with the test,
since it reads a pipe of its. So nothing is left, however the test ends.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from support.network_devices import NameServer, SlowLink

from chaos.harness import firewall
from chaos.harness.machines import SUBNET, why_no_firewall

ROOT = Path(__file__).resolve().parents[2]
TOKEN = secrets.token_hex(32)
NAMESPACES = ("--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
HAS_IPV6 = os.path.exists("/proc/net/if_inet6")
OUTAGES = {"drop": firewall.DROP, **firewall.ICMP_ERRORS, "loss": firewall.loss(0.1)}
"""Firewall actions: drop, host-unreachable, port-unreachable and loss."""

FORMAT_DISK = """
set -e
mount --make-rprivate /
mount -t tmpfs tmpfs /dev/shm
chmod 1777 /dev/shm
for kept in "$@"; do
    case "$kept" in /tmp/*)
        mkdir -p "/dev/shm/${kept#/tmp/}"
        mount --rbind "$kept" "/dev/shm/${kept#/tmp/}"
    esac
done
mount --move /dev/shm /tmp
echo 'nameserver 127.0.0.1' > /tmp/resolv.conf
mount --bind /tmp/resolv.conf /etc/resolv.conf
"""
BOOT = """
set -e
hostname "$1"
mount -t tmpfs tmpfs /dev/shm
ip link set lo up
[ ! -d /proc/sys/net/ipv6 ] || echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
"""


@functools.cache
def why_not() -> str:
    """Why machines and containers can't be made here, or ''."""
    if os.geteuid() != 0:
        return "machines are made of namespaces, for which one must be root"
    for tool in ("ip", "unshare", "nsenter"):
        if shutil.which(tool) is None:
            return f"machines need the command {tool!r} (Debian's iproute2 and util-linux)"
    unshare = ["unshare", *NAMESPACES, "--uts", "--net", "true"]
    made = subprocess.run(unshare, capture_output=True, text=True, check=False)
    return f"this system makes no namespaces: {made.stderr.strip()}" if made.returncode else ""


class Program:
    """A running program that prints its progress, and waits for the test with `sys.stdin.readline()`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.output = ""
        """Everything read so far, from stdout and stderr."""

    def read(self, prefix: str) -> str:
        """Waits for a line with this prefix. Returns the rest of it."""
        assert self.process.stdout is not None
        while line := self.process.stdout.readline().decode():
            self.output += line
            if line.startswith(prefix):
                return line.removeprefix(prefix).strip()
        raise AssertionError(f"the program ended without {prefix!r}: {self.output[-5000:]}")

    def go_on(self, line: str = "") -> None:
        """Sends a line. If the program has failed, the next `read` shows why."""
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), f"{line}\n".encode())

    def end(self) -> None:
        """Waits for a successful exit."""
        assert self.process.wait(30) == 0

    def close(self) -> None:
        with self.process:
            self.process.kill()


class Container:
    """Has process ids and mounts of its own, and `more` namespaces, which the script furnishes."""

    def __init__(self, *more: str, script: str = "", arguments: tuple[str, ...] = ()) -> None:
        self._more = more
        self.environ: dict[str, str] = {}
        """What commands there have besides the usual."""
        self._programs: list[Program] = []
        self._create(script, arguments)

    def _create(self, script: str, arguments: Sequence[str], prefix: Sequence[str] = ()) -> None:
        shell = ["sh", "-c", f"{script}\necho ready; exec cat", "sh", *arguments]
        self._boot = subprocess.Popen(
            [*prefix, "unshare", *NAMESPACES, *self._more, *shell],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._boot.stdout is not None
        if self._boot.stdout.readline() != b"ready\n":
            raise RuntimeError(f"{self} did not start")
        children = Path(f"/proc/{self._boot.pid}/task/{self._boot.pid}/children").read_text().split()
        self.pid = int(children[0])
        """Its first process, as it is called outside."""

    def start(self, *command: str, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a command there."""
        environ = {"PATH": os.environ["PATH"], "HOME": "/tmp", "FTRAY_TOKEN": TOKEN, "PYTHONUNBUFFERED": "1"}
        environ |= {name: value for name, value in os.environ.items() if name.startswith(("FTRAY_", "PYTHONPATH"))}
        environ |= self.environ
        enter = ["nsenter", "--target", str(self.pid), "--mount", "--pid", *self._more, "--wd=/tmp"]
        return subprocess.Popen([*enter, *command], env={**environ, **options.pop("env", {})}, **options)

    def run(self, *command: str, timeout_s: float = 60.0, **options: Any) -> str:
        """What a command prints there. Raises AssertionError if it fails."""
        process = self.start(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options)
        try:
            out, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            out, _ = process.communicate()
            raise AssertionError(f"{command[:3]} took over {timeout_s:g} s: {out.decode()[-3000:]}") from None
        assert process.returncode == 0, f"{command[:3]} ended with {process.returncode}: {out.decode()[-5000:]}"
        return out.decode()

    def python(self, code: str, timeout_s: float = 60.0, **options: Any) -> str:
        """What a program prints there."""
        return self.run(sys.executable, "-c", code, timeout_s=timeout_s, **options)

    def program(self, code: str) -> Program:
        """Starts a Python program there, which ends with the container at the latest."""
        return self.program_of(sys.executable, "-c", code)

    def program_of(self, *command: str) -> Program:
        """The same for any command."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._programs.append(Program(self.start(*command, **pipes)))
        return self._programs[-1]

    def ftray(self, *arguments: str) -> dict[str, Any]:
        """The answer of a command of ftray, with `--json`."""
        out = self.run(sys.executable, "-m", "ftray.cli", *arguments, "--json")
        answer: dict[str, Any] = json.loads(out.splitlines()[-1])
        return answer

    def stop(self) -> None:
        """Ends all its processes."""
        for pipe in (self._boot.stdin, self._boot.stdout):
            assert pipe is not None
            pipe.close()
        self._boot.wait(10)
        while self._programs:
            self._programs.pop().close()


class Switch(Container):
    """Connects the machines, and knows the current outages between them."""

    def __init__(self) -> None:
        super().__init__("--net")
        self.machines: list[Machine] = []
        self.faults: list[tuple[Machine, Machine, str]] = []
        """Sender, receiver and firewall action."""
        _ip(self, "link add switch type bridge mcast_snooping 0", "link set switch up")


class Machine(Container):
    """One machine, switched on. Its `/tmp` is its disk, which survives a reboot."""

    def __init__(self, switch: Switch, number: int) -> None:
        self.address = f"{SUBNET}.{number}"
        self.names: dict[str, str] = {}
        """The zone of this machine's own name server: name -> addresses, separated by spaces. Change it at any time."""
        self.name_server_answers = True
        """While this is false, lookups block until the resolver gives up."""
        self.switch = switch
        self._number = number
        self._port = f"port{number}"
        self._bridge = "switch"
        self._slow_link: SlowLink | None = None
        self._disk = _new_disk()
        super().__init__("--uts", "--net", script=BOOT, arguments=(f"machine-{number}",))

    def _create(self, script: str, arguments: Sequence[str], prefix: Sequence[str] = ()) -> None:
        super()._create(script, arguments, ["nsenter", "--target", str(self._disk.pid), "--mount"])
        self.is_on = True
        self._name_server = NameServer(self.pid, lambda: self.names if self.name_server_answers else None)
        if self.switch.faults:
            self.update_firewall()
        card = f"name eth0 address 02:00:00:00:01:{self._number:02x} netns {self.pid}"
        cable = f"link add {self._port} type veth peer {card}"
        _ip(self.switch, cable, f"link set {self._port} master {self._bridge} up")
        addresses = [f"address add {each}/{64 if ':' in each else 24} dev eth0" for each in self._addresses()]
        _ip(self, *addresses, "link set eth0 up", "route add default dev eth0")

    @property
    def address6(self) -> str:
        """Its IPv6 address, without brackets."""
        _require("" if HAS_IPV6 else "this kernel has no IPv6")
        return f"fd77::{self._number}"

    def _addresses(self) -> list[str]:
        return [self.address, self.address6] if HAS_IPV6 else [self.address]

    def nft(self, rules: str) -> None:
        """Loads firewall rules, for faults that `outage` does not cover."""
        _require(why_no_firewall())
        _configure(self, ["nft", "-f", "-"], rules)

    def update_firewall(self) -> None:
        """Applies the switch's current faults to the packets that arrive here."""
        faults = [(sender, action) for sender, receiver, action in self.switch.faults if receiver is self]
        if self.is_on:
            self.nft(firewall.ruleset((each, action) for sender, action in faults for each in sender._addresses()))

    def set_latency(self, rtt_ms: float) -> None:
        """Adds this to every round trip over its cable. Between two machines, the latencies of both add up."""
        if self._slow_link is None:
            _require("" if os.path.exists("/dev/net/tun") else "latency needs /dev/net/tun")
            self._bridge, near, far = (f"{name}{self._number}" for name in ("bridge", "near", "far"))
            self._slow_link = SlowLink(self.switch.pid, near, far)
            _ip(
                self.switch, f"link add {self._bridge} up type bridge mcast_snooping 0",
                f"link set {near} master {self._bridge} up", f"link set {far} master switch up",
                f"link set {self._port} master {self._bridge}",
            )  # fmt: skip
        self._slow_link.delay_s = rtt_ms / 2000

    def pull_cable(self) -> None:
        """Nothing leaves or reaches the machine any more; its processes run on."""
        _ip(self.switch, f"link set {self._port} down")

    def plug_in(self) -> None:
        _ip(self.switch, f"link set {self._port} up")

    def _signal(self, signum: int) -> None:
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and int(entry.name) != self.pid:
                with contextlib.suppress(OSError):
                    if os.readlink(entry / "ns" / "pid") == os.readlink(f"/proc/{self.pid}/ns/pid"):
                        os.kill(int(entry.name), signum)

    def freeze(self) -> None:
        """All its processes stand still; its kernel answers for them."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def power_off(self) -> None:
        """The machine is gone, and nobody is told: no connection is closed."""
        _ip(self.switch, f"link delete {self._port}")
        self.stop()

    def power_on(self, new_disk: bool = False) -> None:
        """Boots it after `power_off`, with the same addresses and no processes."""
        assert not self.is_on
        if new_disk:
            self._disk.stop()
            self._disk = _new_disk()
        self._create(BOOT, [f"machine-{self._number}"])

    def stop(self) -> None:
        if self.is_on:
            self.is_on = False
            self._name_server.close()
            super().stop()

    def remove(self) -> None:
        """Stops it, and releases its disk and its cable."""
        self.stop()
        self._disk.stop()
        if self._slow_link is not None:
            self._slow_link.close()


def _new_disk() -> Container:
    """Holds the mounts of a machine, also while that is off."""
    kept = {str(ROOT), sys.prefix, sys.base_prefix, *filter(None, os.environ.get("PYTHONPATH", "").split(":"))}
    return Container(script=FORMAT_DISK, arguments=tuple(sorted(kept)))


def _require(why_missing: str) -> None:
    if why_missing:
        pytest.skip(why_missing)


def _ip(where: Container, *lines: str) -> None:
    _configure(where, ["ip", "-batch", "-"], "\n".join(lines))


def _configure(where: Container, command: list[str], script: str) -> None:
    """Runs a command in a network namespace, with process ids as they are here."""
    enter = ["nsenter", "--target", str(where.pid), "--net"]
    done = subprocess.run([*enter, *command], input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command[0]} failed on {script!r}: {done.stderr.strip()}")


@contextlib.contextmanager
def outage(victims: Sequence[Machine], how: str = "drop", peers: Sequence[Machine] | None = None) -> Iterator[None]:
    """Breaks both directions between each victim and its peers (by default all other machines), in one of the ways of
    `OUTAGES`. Outages may overlap."""
    switch = victims[0].switch
    pairs = {(victim, peer) for victim in victims for peer in peers or switch.machines if peer is not victim}
    faults = [(sender, receiver, OUTAGES[how]) for sender, receiver in pairs | {(b, a) for a, b in pairs}]
    receivers = {receiver for _, receiver, _ in faults}
    switch.faults += faults
    try:
        for machine in receivers:
            machine.update_firewall()
        yield
    finally:
        for fault in faults:
            switch.faults.remove(fault)
        for machine in receivers:
            machine.update_firewall()


@contextlib.contextmanager
def container() -> Iterator[Container]:
    """One container."""
    made = Container()
    try:
        yield made
    finally:
        made.stop()


@contextlib.contextmanager
def network(count: int) -> Iterator[list[Machine]]:
    """So many machines on one switch."""
    _require(why_not())
    with contextlib.ExitStack() as made:
        switch = Switch()
        made.callback(switch.stop)
        for number in range(1, count + 1):
            switch.machines.append(Machine(switch, number))
            made.callback(switch.machines[-1].remove)
        yield list(switch.machines)
