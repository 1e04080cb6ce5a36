"""A laptop, and hosts that it reaches by SSH, for the tests of `ftray up`. The hosts have no Python and no internet."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from support.machines import ROOT, Machine, network
from support.sshd import HOME, USER_ID, SshClient, SshServer, file_on

FILE = "/tmp/cluster.toml"
RECORD = "/tmp/.local/state/ftray/team"
FTRAY = (sys.executable, "-m", "ftray.cli")

HIDE = """
set -e
mkdir -m 755 /dev/shm/hidden
for path in "$@"; do
    case $path in
        /usr/*) mkdir -p "/dev/shm/hidden/$(dirname "${path#/usr/}")"; mknod "/dev/shm/hidden/${path#/usr/}" c 0 0 ;;
        *) [ ! -d "$path" ] || mount -t tmpfs tmpfs "$path" ;;
    esac
done
mount -t overlay overlay -o lowerdir=/dev/shm/hidden:/usr /usr
"""


def hide_python(machine: Machine) -> None:
    """Hides this tree and its Python from a machine, and two libraries that Python loads."""
    patterns = ("/usr/bin/python*", "/usr/lib/python*", "/usr/lib/*/libexpat.so*", "/usr/lib/*/libffi.so*")
    folders = [each for each in (sys.prefix, sys.base_prefix, str(ROOT)) if not each.startswith("/usr")]
    machine.run("sh", "-c", HIDE, "sh", *folders, *(path for each in patterns for path in glob.glob(each)))


def outcomes(answer: dict[str, Any]) -> dict[str, str]:
    return {row["host"]: row["outcome"] for row in answer["hosts"]}


def heads(answer: dict[str, Any]) -> str:
    return "".join(row["host"] for row in answer["heads"])


class Team:
    """Each host's name is one letter."""

    def __init__(self, laptop: Machine, hosts: dict[str, Machine]) -> None:
        self.laptop = laptop
        self.hosts = hosts
        self.client = SshClient(laptop)
        self.servers = {name: SshServer(machine) for name, machine in hosts.items()}
        self.printed = ""
        """All output of `ftray` so far."""
        laptop.environ |= {"PYTHONPATH": str(ROOT), "FTRAY_SESSION_ROOT": "/tmp/sessions"}
        for machine in (laptop, *hosts.values()):
            machine.names |= {name: each.address for name, each in hosts.items()}
        for name, server in self.servers.items():
            self.client.may_log_in(server, name)
            hide_python(server.machine)

    def write_file(self, hosts: str, settings: str = "", head: str = "dashboard = false") -> None:
        small = 'resources = { CPU = 1 }\nobject_store_memory = "64MiB"'
        text = f'name = "team"\n[ssh]\nhosts = {json.dumps(list(hosts))}\n{small}\n{settings}\n[head]\n{head}\n'
        file_on(self.laptop, FILE).write_text(text)

    def ftray(self, *arguments: str, exit_code: int = 0, **variables: str) -> dict[str, Any]:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = self.laptop.start(*FTRAY, *arguments, "--json", env=variables, **pipes)
        output = process.communicate()[0].decode()
        self.printed += output
        assert process.returncode == exit_code and output.startswith("{"), output
        answer: dict[str, Any] = json.loads(output)
        return answer

    def up(self, exit_code: int = 0, **variables: str) -> dict[str, Any]:
        return self.ftray("up", FILE, exit_code=exit_code, **variables)

    def connected(self, *command: str) -> str:
        """Runs a command on the laptop, in the way that `ftray up` tells its user to."""
        return self.laptop.run("sh", "-c", f'. {RECORD}/env && exec "$@"', "sh", *command)

    def ssh(self, host: str, *command: str) -> str:
        return self.laptop.run("ssh", "-n", host, shlex.join(command))

    def home(self, host: str) -> Path:
        return file_on(self.hosts[host], HOME)

    def boot(self, host: str) -> None:
        self.hosts[host].power_on()
        self.servers[host].start()
        hide_python(self.hosts[host])

    def processes(self, host: str) -> list[bytes]:
        """The command lines of the user's live processes."""
        found = []
        for entry in file_on(self.hosts[host], "/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.stat(entry).st_uid == USER_ID:
                    found.append((entry / "cmdline").read_bytes())
        return list(filter(None, found))


@contextlib.contextmanager
def team_of(names: str) -> Iterator[Team]:
    with network(1 + len(names)) as (laptop, *hosts):
        yield Team(laptop, dict(zip(names, hosts, strict=True)))
