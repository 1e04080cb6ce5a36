"""OpenSSH's real server and client on the machines of `machines.py`, with a user who is not root.

    with network(2) as (laptop, host):
        server = SshServer(host)
        SshClient(laptop).may_log_in(server)
        laptop.run("ssh", host.address, "id")

Mark such a test with `needs("namespaces", "sshd")`.

Rule: the user, the keys and the settings exist only in a machine's own mounts, and the server listens only in its
network. The real machine's accounts and SSH files are neither used nor changed.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from support.machines import Machine
from support.processes import wait_until

USER = "ada"
USER_ID = 4711
HOME = f"/tmp/home/{USER}"
"""The user's home is on the machine's disk, so it survives a reboot."""

ACCOUNTS = f"""
set -e
umask 022
mkdir -p /tmp/etc/ssh {HOME}
chown {USER_ID}:{USER_ID} {HOME}
cat > /tmp/etc/passwd <<END
root:*:0:0::/tmp:/bin/sh
sshd:*:4710:4710::/run/sshd:/bin/false
{USER}:*:{USER_ID}:{USER_ID}::{HOME}:/bin/bash
END
printf '%s\\n' root:x:0: sshd:x:4710: {USER}:x:{USER_ID}: > /tmp/etc/group
for name in passwd group ssh; do
    mount --bind /tmp/etc/$name /etc/$name
done
"""
SERVER = """
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/sshd
# The resolver's settings may be a link into /run.
if [ ! -e /etc/resolv.conf ]; then
    install -D -m 644 /tmp/resolv.conf "$(readlink -m /etc/resolv.conf)"
fi
[ -e /tmp/etc/ssh/host_key ] || ssh-keygen -q -t ed25519 -N '' -f /tmp/etc/ssh/host_key
touch /tmp/etc/ssh/authorized_keys
printf '%s\\n' "$2" > /tmp/etc/ssh/sshd_config
"$1" -f /tmp/etc/ssh/sshd_config -E /tmp/etc/ssh/log
"""
SETTINGS = (
    "HostKey /tmp/etc/ssh/host_key",
    "AuthorizedKeysFile /tmp/etc/ssh/authorized_keys",
    "PidFile /run/sshd.pid",
    f"AllowUsers {USER}",
    "AuthenticationMethods publickey",
    "StrictModes no",  # All files are below /tmp, to which everybody may write.
    "KexAlgorithms curve25519-sha256",  # The default costs ten times the CPU.
)
CLIENT = f"""
mkdir -p -m 700 /tmp/.ssh
[ -e /tmp/.ssh/id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f /tmp/.ssh/id_ed25519
echo 'User {USER}' > /tmp/etc/ssh/ssh_config
"""


def file_on(machine: Machine, path: str) -> Path:
    """The path at which the test reaches a file of a running machine."""
    return Path(f"/proc/{machine.pid}/root{path}")


def _program(name: str) -> str:
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if found is None:
        pytest.skip(f"this machine has no {name} (Debian's openssh-server)")
    return found


def _append(file: Path, text: str) -> None:
    with file.open("a") as opened:
        opened.write(text)


class SshServer:
    """A running `sshd` on port 22, which ends with its machine. `settings` are further lines of `sshd_config`."""

    def __init__(self, machine: Machine, *settings: str) -> None:
        self.machine = machine
        self._settings = "\n".join((*settings, *SETTINGS))
        self.start()

    def start(self) -> None:
        """Starts the server. Call it again after the machine's `power_on`."""
        self.machine.run("sh", "-c", ACCOUNTS + SERVER, "sh", _program("sshd"), self._settings)
        wait_until(file_on(self.machine, "/run/sshd.pid").exists, what="sshd listens")

    @property
    def authorized_keys(self) -> Path:
        return file_on(self.machine, "/tmp/etc/ssh/authorized_keys")

    @property
    def host_key(self) -> str:
        return file_on(self.machine, "/tmp/etc/ssh/host_key.pub").read_text()


class SshClient:
    """Gives the commands of a machine a key, with which plain `ssh HOST` logs in as `USER`."""

    def __init__(self, machine: Machine) -> None:
        _program("ssh")
        self.machine = machine
        machine.run("sh", "-c", ACCOUNTS + CLIENT)

    def may_log_in(self, server: SshServer, *names: str) -> None:
        """Makes both sides accept each other's key. `names` are those of the server, besides its address."""
        self.authorize_at(server)
        self.trust(server, *names)

    def authorize_at(self, server: SshServer) -> None:
        _append(server.authorized_keys, file_on(self.machine, "/tmp/.ssh/id_ed25519.pub").read_text())

    def trust(self, server: SshServer, *names: str) -> None:
        hosts = ",".join((server.machine.address, *names))
        _append(file_on(self.machine, "/tmp/.ssh/known_hosts"), f"{hosts} {server.host_key}")

    def configure(self, *lines: str) -> None:
        """Adds lines to `~/.ssh/config`."""
        file = file_on(self.machine, "/tmp/.ssh/config")
        file.touch(0o600)
        _append(file, "".join(f"{line}\n" for line in lines))
