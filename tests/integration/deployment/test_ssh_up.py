"""`ftray up` and `ftray down` through a real sshd, as a user without root, on hosts without Python or internet."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.machines import Machine, Program, outage
from support.processes import wait_for_none, wait_until
from support.ssh_team import FILE, FTRAY, RECORD, Team, heads, outcomes, team_of
from support.sshd import HOME, USER, USER_ID, file_on

from ftray import VERSION

pytestmark = [pytest.mark.slow, pytest.mark.needs("namespaces", "sshd"), pytest.mark.timeout(240)]

ODD = """it's "a" $(touch pwned) `touch pwned` %h é*"""
COUNT = """
import ftray

@ftray.remote(durable=True)
class Counter:
    value = 0

    def add(self):
        self.value += 1
        return self.value

ftray.init(namespace="team")
print(ftray.get(Counter.options(name="counter", lifetime="detached", get_if_exists=True).remote().add.remote()))
"""
DESCRIBE = """
import ftray, json, os, sys

@ftray.remote
def describe():
    import iniconfig
    return [os.getuid(), sys.version, os.environ["ODD"]]

ftray.init(f"ftray://{os.environ['FTRAY_ADDRESS']}")
print(json.dumps(ftray.get(describe.remote())))
"""
READ_VARIABLE = "import ftray, os; print(ftray.get(ftray.remote(lambda: os.environ['OF_THE_LOGIN']).remote()))"
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
LISTEN = "import socket, sys; server = socket.create_server(('', 6380)); print('listening'); sys.stdin.read()"


def count(team: Team) -> int:
    return int(team.connected(sys.executable, "-c", COUNT).split()[-1])


def other_warnings(answer: dict[str, Any]) -> list[str]:
    """The warnings of `ftray up` besides the one that these hosts, which have no systemd, always get."""
    *others, last = answer["warnings"]
    assert last.startswith("after a reboot of a") and "systemd does not run there" in last
    return others


def allow_only_ssh(team: Team) -> None:
    rule = 'oifname != "lo" tcp dport != 22 drop'
    team.laptop.nft(f"table inet only_ssh {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}")


def interrupt_at(team: Team, progress: str, then=lambda: True) -> str:
    """Presses Ctrl-C when `ftray up` has printed this, and returns all its output."""
    program = team.laptop.program_of("env", "--default-signal=INT", *FTRAY, "up", FILE)
    program.read(progress)
    wait_until(then, 60)
    psutil.Process(program.process.pid).children()[0].send_signal(signal.SIGINT)
    program.read("Error: interrupted")
    assert program.process.wait(30) == 130
    return program.output


@pytest.mark.long
def test_hosts_fail_in_each_way_and_the_next_up_finishes_the_work() -> None:
    with team_of("abcdef") as team:
        text = json.dumps(ODD)
        settings = f'directory = {text}\nenv = {{ ODD = {text} }}\npackages = ["iniconfig"]'
        team.write_file("abcdef", settings, head="")
        (team.home("a") / ".bashrc").write_text("printf 'a greeting without a newline'")
        network_of_b = f"--net=/proc/{team.hosts['b'].pid}/ns/net"
        listener = Program(subprocess.Popen(["nsenter", network_of_b, sys.executable, "-uc", LISTEN], **PIPES))
        team.hosts["c"].run("mount", "-t", "tmpfs", "-o", f"size=8m,uid={USER_ID}", "tmpfs", HOME)
        team.servers["d"].authorized_keys.write_text("")
        team.client.configure("Host f", "HostKeyAlias stranger", "Host c", "ProxyJump a")
        with contextlib.closing(listener), outage([team.hosts["e"]], "host-unreachable"):
            listener.read("listening")
            output = interrupt_at(team, "a: installing", lambda: list(team.home("a").glob("*/team/a/releases/*/*")))
            assert "a  unfinished" in output and "Traceback" not in output
            first = team.up(exit_code=1)
            assert listener.process.poll() is None
        assert outcomes(first) == {"a": "started", **dict.fromkeys("bcdef", "failed")}
        signs = ["port 6380 is in use", "disk is too full", "ssh-copy-id", "host is up", "host's key"]
        for row, sign in zip(first["hosts"][1:], signs, strict=True):
            assert sign in row["error"] + row["remedy"]
        assert count(team) == 1

        rotated = team.connected(*FTRAY, "token", "rotate")
        assert team.connected("printenv", "FTRAY_TOKEN").strip() in rotated.splitlines()
        team.hosts["c"].run("mount", "-o", "remount,size=1g", HOME)
        team.write_file("abc", settings, head="")
        second = team.up()
        assert outcomes(second) == {"a": "running", "b": "started", "c": "started"}
        assert heads(second) == "abc" and second["cluster_id"] == first["cluster_id"] and not other_warnings(second)

        # With no route but SSH, commands and clients open their own tunnel, and leave nothing of it.
        allow_only_ssh(team)
        assert json.loads(team.connected(sys.executable, "-c", DESCRIBE)) == [USER_ID, sys.version, ODD]
        status = team.connected(*FTRAY, "status")
        assert "3 of 3 heads answer" in status and "the TLS certificates are valid until" in status
        assert "\nby ssh\n" in team.connected(*FTRAY, "job", "submit", "--", "echo", "by ssh")
        assert not list(file_on(team.laptop, "/tmp").glob("ftray-tunnel-*"))
        wait_for_none(lambda: [each for each in team.processes("a") if each.startswith(b"cat")])

        # A colleague has only the file.
        third = team.up(XDG_STATE_HOME="/tmp/colleague")
        assert not third["changed"] and not other_warnings(third)
        assert [row["node_id"] for row in third["hosts"]] == [row["node_id"] for row in second["hosts"]]

        token = file_on(team.laptop, f"{RECORD}/token").read_bytes()
        assert file_on(team.laptop, third["token_file"]).read_bytes() == token
        assert token.decode() in rotated
        assert token.decode() not in team.printed and "PRIVATE KEY" not in team.printed
        for name in "abc":
            folder = team.home(name) / ODD / "team" / name
            logs = [folder / "start.log", *file_on(team.hosts[name], f"/tmp/ftray-{USER_ID}").glob("*/logs/*.log")]
            assert not any(token in each for each in (*team.processes(name), *map(Path.read_bytes, logs)))
            assert {each.stat().st_mode & 0o077 for each in (folder, folder / "token", folder / "tls/tls.key")} == {0}
            assert len(list(folder.glob("releases/*"))) == 1

        assert not team.ftray("down")["found"]
        assert outcomes(team.ftray("down", "-n", "team")) == dict.fromkeys("abc", "removed")
        for name in "abc":
            wait_for_none(lambda name=name: team.processes(name))
            assert {each.name for each in team.home(name).rglob("*")} <= {ODD, ".bashrc"}
        assert not file_on(team.laptop, RECORD).exists()
        assert not team.ftray("down", FILE)["found"]


def test_up_changes_the_release_and_down_keeps_a_backup_and_no_secret() -> None:
    def files_with(secret: bytes) -> list[Path]:
        places = [file_on(team.laptop, "/tmp/.local"), *map(team.home, "abc")]
        places += [file_on(each, f"/tmp/ftray-{USER_ID}") for each in team.hosts.values()]
        files = (each for place in places for each in place.rglob("*") if each.is_file())
        return [each for each in files if secret in each.read_bytes()]

    with team_of("abc") as team:
        team.write_file("abc")
        first = team.up()
        assert count(team) == 1
        for name in "abc":
            stored = team.home(name) / f".ftray/team/{name}/node.json"
            stored.write_text(stored.read_text().replace(f'"version":"{VERSION}"', '"version":"0.3.0"'))
        with outage([team.hosts["c"]], "host-unreachable"):
            assert "an upgrade needs all hosts" in team.up(exit_code=1)["error"]
        interrupt_at(team, "b: stopping its node")
        second = team.up()
        assert not {row["node_id"] for row in first["hosts"]} & {row["node_id"] for row in second["hosts"]}
        assert not other_warnings(second) and count(team) == 2

        token = file_on(team.laptop, f"{RECORD}/token").read_text()
        [session] = file_on(team.hosts["a"], f"/tmp/ftray-{USER_ID}").glob("*/node.json")
        team.hosts["a"].run("sh", "-c", f"kill -KILL {json.loads(session.read_text())['pid']}")  # It leaves its token.
        team.write_file("ab")  # A colleague's file lacks a host.
        partly = team.ftray("down", FILE, exit_code=1, XDG_STATE_HOME="/tmp/colleague")
        assert "a head still runs at c:6380" in partly["error"] and outcomes(partly) == dict.fromkeys("ab", "stopped")
        team.write_file("abc")
        obstacle = file_on(team.laptop, "/tmp/.local/state/ftray/cluster_backups")
        obstacle.touch()
        refused = team.ftray("down", FILE, exit_code=1)
        assert "keep their state" in refused["error"] and outcomes(refused) == dict.fromkeys("abc", "stopped")
        obstacle.unlink()
        down = team.ftray("down", FILE)
        assert not down["warnings"] and file_on(team.laptop, down["backup"]).stat().st_mode & 0o077 == 0
        assert not any(map(files_with, (token.encode(), bytes.fromhex(token), b"PRIVATE KEY")))

        assert team.up()["cluster_id"] != first["cluster_id"]
        team.connected(*FTRAY, "heads", "restore", "--yes", down["backup"])
        assert count(team) == 3


@pytest.mark.long
def test_up_repairs_a_power_cut_a_lost_disk_and_a_lost_machine() -> None:
    with team_of("abcd") as team:
        team.write_file("abc")
        interrupt_at(team, "b: starting a head")
        first = team.up()
        assert heads(first) == "abc" and count(team) == 1

        team.ssh("a", ".ftray/team/a/bin/ftray", "stop")
        team.connected(*FTRAY, "token", "rotate", "--force", "--wait=3")  # Host a does not get this token.
        for name in "abc":
            team.hosts[name].power_off()
        team.write_file("abcd")
        leaderless = team.up(exit_code=1)
        assert "no leader" in leaderless["error"], "d must not found a second cluster"
        assert "ftray down" not in leaderless["remedy"]
        team.write_file("abc")
        for name in "abc":
            team.boot(name)
        next(team.home("b").glob(".ftray/team/b/releases/*/lib/*/site-packages/trio/__init__.py")).unlink()
        assert outcomes(team.up()) == dict.fromkeys("abc", "started")
        assert count(team) == 2

        team.hosts["a"].power_off()
        team.boot("a")
        shutil.rmtree(team.home("a") / ".ftray")
        assert outcomes(team.up()) == {"a": "started", "b": "running", "c": "running"}

        team.hosts["c"].power_off()
        team.write_file("abd")
        last = team.up()
        assert last["address"] == "a:6380,b:6380,d:6380" and last["cluster_id"] == first["cluster_id"]
        assert count(team) == 3
        assert outcomes(team.ftray("down", FILE)) == {**dict.fromkeys("abd", "removed"), "c": "failed"}


@pytest.mark.long
def test_a_third_host_brings_three_heads_and_changes_wait_for_a_restart() -> None:
    with team_of("abc") as team:
        team.write_file("ab", head="")
        assert heads(team.up()) == "a"
        foreign = team.home("c") / ".ftray/team/c"
        team.ssh("c", "mkdir", "-p", ".ftray/team/c/thesis")
        team.write_file("abc", 'labels = { rack = "7" }', head="")
        failed = team.up(exit_code=1)
        assert outcomes(failed) == {"a": "running", "b": "running", "c": "failed"}
        assert [each.name for each in foreign.iterdir()] == ["thesis"]
        shutil.rmtree(foreign)
        grown = team.up()
        assert heads(grown) == "abc" and [each[:12] for each in other_warnings(grown)] == ["a still runs"]
        team.ssh("a", ".ftray/team/a/bin/ftray", "stop")
        assert not other_warnings(team.up())
        code = "import ftray; ftray.init(); print([x['Labels']['rack'] for x in ftray.nodes() if x['Alive']])"
        assert "['7', '7', '7']" in team.connected(*FTRAY, "job", "submit", "--", "python", "-c", code)


@pytest.mark.long
def test_a_disk_that_fills_during_the_copy_a_lock_and_a_python_of_the_hosts() -> None:
    with team_of("a") as team:
        team.write_file("a")
        team.hosts["a"].run("mount", "-t", "tmpfs", "-o", f"nr_inodes=200,uid={USER_ID}", "tmpfs", HOME)
        assert "cannot be written" in team.up(exit_code=1)["hosts"][0]["error"]
        folder = team.home("a") / ".ftray/team/a"
        wait_for_none(lambda: list(folder.glob("releases/*")))
        team.hosts["a"].run("mount", "-o", "remount,nr_inodes=100000", HOME)
        assert outcomes(team.up()) == {"a": "started"}
        with (folder / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            assert "is at work" in team.ftray("down", FILE, exit_code=1)["hosts"][0]["error"]

        # A second cluster on the same host uses the first one's interpreter, and its removal leaves that cluster alone.
        team.write_file("a", 'python = "~/.ftray/team/a/bin/python"\nnode_port = 7000')
        file = file_on(team.laptop, FILE)
        file.write_text(file.read_text().replace('"team"', '"other"'))
        assert team.up()["address"] == "a:7000" and not list(team.home("a").glob(".ftray/other/a/releases"))
        assert outcomes(team.ftray("down", FILE)) == {"a": "removed"}
        assert count(team) == 1


@pytest.mark.long
def test_up_repairs_a_wrong_address_and_the_tunnel_outlasts_its_host() -> None:
    with team_of("abc") as team:
        allow_only_ssh(team)
        team.write_file("abc")
        del team.hosts["b"].names["a"], team.hosts["c"].names["a"]
        failed = team.up(exit_code=1)
        assert outcomes(failed) == {"a": "started", "b": "failed", "c": "failed"}
        assert "`address`" in failed["hosts"][1]["remedy"] and "ftray down" not in team.printed
        file = file_on(team.laptop, FILE)
        file.write_text(file.read_text().replace('["a",', f'[{{ host = "a", address = "{team.hosts["a"].address}" }},'))
        repaired = team.up()
        assert heads(repaired) == "abc" and repaired["cluster_id"] == failed["cluster_id"]

        team.hosts["a"].power_off()
        rows = json.loads(team.connected(*FTRAY, "heads", "list", "--json"))["heads"]
        answering = sorted(row["endpoint"] for row in rows if row["role"] != "away")
        assert (len(rows), answering) == (3, ["tcp:b:6380", "tcp:c:6380"])
        team.connected(*FTRAY, "heads", "backup", "/tmp/backup")
        team.boot("a")
        team.up()

        for name in "abc":
            with team.servers[name].authorized_keys.open("r+") as keys:
                text = keys.read()
                keys.seek(0)
                keys.write(f"no-port-forwarding {text}")
        with pytest.raises(AssertionError, match="ended with 3.*administratively prohibited"):
            team.connected(*FTRAY, "status")


@pytest.mark.long
def test_down_finds_a_head_whose_folder_is_gone() -> None:
    with team_of("a") as team:
        team.write_file("a")
        team.up()
        (team.home("a") / ".ftray/team/a").rename(team.home("a") / "moved")
        assert "a head still runs at a:6380" in team.ftray("down", FILE, exit_code=1)["error"]


USER_SYSTEMD = f"""
set -e
mount -t cgroup2 cgroup2 /sys/fs/cgroup
chown -R {USER} /sys/fs/cgroup
mount -t tmpfs tmpfs /var/lib
mkdir -p /run/systemd/system /var/lib/systemd/linger
touch /var/lib/systemd/linger/{USER}
install -d -o {USER} -m 700 /run/user/{USER_ID}
exec setpriv --reuid {USER} --regid {USER} --clear-groups --reset-env \\
    env XDG_RUNTIME_DIR=/run/user/{USER_ID} /lib/systemd/systemd --user
"""


@pytest.fixture
def control_group() -> Iterator[Path]:
    """An empty group of version 2 below this process's, which a systemd may manage."""
    mounts = [each.mountpoint for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2"]
    if not (mounts and os.access(mounts[0], os.W_OK) and os.path.exists("/lib/systemd/systemd")):
        pytest.skip("this test needs systemd, and control groups of version 2")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    group = Path(mounts[0], own, f"ftray-test-{secrets.token_hex(4)}")
    group.mkdir()
    yield group
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)


def start_user_systemd(machine: Machine, group: Path) -> None:
    """Does what logind does at boot for a user who lingers. The machine sees only a new group below `group`."""
    inner = group / secrets.token_hex(4)
    inner.mkdir()
    enter = 'echo $$ >"$1/cgroup.procs" && exec unshare --cgroup sh -c "$2"'
    machine.program_of("sh", "-c", enter, "sh", str(inner), USER_SYSTEMD)
    wait_until(file_on(machine, f"/run/user/{USER_ID}/systemd/private").exists)


@pytest.mark.long
def test_the_users_systemd_restarts_the_nodes_after_a_reboot(control_group: Path) -> None:
    with team_of("ab") as team:
        team.write_file("ab", f"systemd = true\ndirectory = {json.dumps(ODD)}")
        assert "systemd does not run" in team.up(exit_code=1)["hosts"][0]["remedy"]
        team.write_file("ab", f"directory = {json.dumps(ODD)}")
        for name, host in team.hosts.items():
            (team.home(name) / ".bashrc").write_text("export OF_THE_LOGIN=kept")
            start_user_systemd(host, control_group)
        with outage([team.hosts["b"]], "host-unreachable", [team.hosts["a"]]):
            assert "open that port" in team.up(exit_code=1)["hosts"][1]["remedy"]
            show = ("systemctl", "--user", "show", "--value", "--property=ActiveState", "ftray-team-b")
            assert team.ssh("b", "env", f"XDG_RUNTIME_DIR=/run/user/{USER_ID}", *show).strip() in ("inactive", "failed")
        started = team.up()
        assert outcomes(started) == {"a": "running", "b": "started"} and not started["warnings"] and count(team) == 1
        team.connected(*FTRAY, "token", "rotate")
        for host in team.hosts.values():
            host.power_off()
        logs = []
        for name in "ba":  # The node is back before its head.
            team.boot(name)
            logs.append(team.home(name) / ODD / "team" / name / "start.log")
            logs[-1].write_text("")
            start_user_systemd(team.hosts[name], control_group)
        wait_until(lambda: all('"ok": true' in log.read_text() for log in logs), 60)
        assert outcomes(team.up()) == dict.fromkeys("ab", "running") and count(team) == 2
        assert team.connected(sys.executable, "-c", READ_VARIABLE).split()[-1] == "kept"
        team.ftray("down", FILE)
        for name in "ab":
            wait_for_none(lambda name=name: [each for each in team.processes(name) if b"ftray" in each])
            assert not list(team.home(name).rglob("*.service"))
