"""The table [ssh] of a cluster file."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ftray.autoscaler.cluster_file import ClusterFileError, parse_cluster_file, read_autoscaling_spec
from ftray.autoscaler.ssh_hosts import HOSTS_MAX
from ftray.base.user_input.files import UserFileError
from ftray.operations.ssh.bring_up import node_options


def parse(text: str):
    return parse_cluster_file(f"[ssh]\n{text}".encode(), "/srv").ssh


def test_a_host_overrides_and_extends_the_shared_settings() -> None:
    first, second = parse("""
        config_file = "ssh.conf"
        resources = { CPU = 2, memory = "1GB" }
        hosts = ["ssh://ada@A:2222", { host = "b", directory = "/data", resources = { CPU = 0, disk = 1 } }]
    """).hosts
    assert [first.folder("team"), second.folder("team")] == [".ftray/team/a_2222", "/data/team/b"]
    assert second.config_file == "/srv/ssh.conf"
    assert node_options(first) == {"num-cpus": "2.0", "memory": "1000000000"}
    assert node_options(second) == {"num-cpus": "0.0", "memory": "1000000000", "resources": '{"disk": 1.0}'}


@pytest.mark.parametrize(("hosts", "head", "count"), [("ab", "", 1), ("abc", "", 3), ("abcde", "count = 1", 1)])
def test_three_hosts_have_three_heads_by_default(hosts: str, head: str, count: int) -> None:
    assert parse(f"hosts = {list(hosts)}\n[head]\n{head}").head_count == count


@pytest.mark.parametrize("host", ["-v", "a b", "a;b", "$(a)", "a`b`", "a\n", "..", "ada@..", "a/b", "-l@a", "a@-b", ""])
def test_a_name_that_ssh_or_a_shell_would_interpret_is_refused(host: str) -> None:
    with pytest.raises(UserFileError, match=r"ssh\.hosts\[1\]"):
        parse(f"hosts = {json.dumps(['a', host])}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "hosts is missing"),
        ("hosts = []", "ssh.hosts"),
        (f"hosts = {[f'h{each}' for each in range(HOSTS_MAX + 1)]}", str(HOSTS_MAX)),
        ("hosts = ['a', 'ada@A']", "listed twice"),
        ("hosts = ['a:2222']", "ssh://a:2222"),
        ("hosts = ['a']\nuser = 'ada'", "USER@NAME"),
        ("hosts = [{ host = 'a', adress = 'b' }]", "did you mean 'address'"),
        ("hosts = [{ host = 'a', address = 'b:1' }]", "node_port"),
        ("hosts = ['a']\ndirectory = 'a:b'", "ssh.directory: .*colons"),
        ("hosts = ['a']\nenv = { 'A;B' = '1' }", "cannot set 'A;B'"),
        ("hosts = ['a']\npackages = ['numpy==2']", "only a name"),
        ("hosts = ['a']\n[head]\ncount = 3", "3 heads need 3 hosts"),
        ("hosts = ['a']\n[head]\ngcs_dir = 'x'", "head.gcs_dir"),
        ("hosts = ['a']\n[node_types.worker]", "for the autoscaler"),
    ],
    ids=lambda text: text[:40],
)
def test_a_mistake_is_named(text: str, message: str) -> None:
    with pytest.raises(UserFileError, match=message):
        parse(text)


def test_an_autoscaler_refuses_a_file_with_hosts(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text("[ssh]\nhosts = ['a']")
    with pytest.raises(ClusterFileError, match="give it to `ftray up`"):
        read_autoscaling_spec(tmp_path / "cluster.toml")
