"""An operator's way through a parked actor and a backup, and the files and nodes of the release before parking."""

from __future__ import annotations

import json
import os
import pickle
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.mixed_cluster import MixedCluster, wait_ready
from support.processes import ROOT

pytestmark = pytest.mark.slow

ENTRIES = """
class Entry:
    def __init__(self, amount):
        self.amount = amount
"""
CREATE = """
import sys, ftray
sys.path.insert(0, sys.argv[2])
ftray.init(sys.argv[1], namespace="bank")

@ftray.remote(durable=True, num_cpus=0)
class Ledger:
    def __init__(self):
        self.entries = []
    def add(self, amount):
        from entries import Entry
        self.entries.append(Entry(amount))
        return sum(each.amount for each in self.entries)

@ftray.remote(num_cpus=0)
class Plain:
    def add(self, amount):
        return amount

ftray.get(Plain.options(name="plain", lifetime="detached").remote().add.remote(0))
print(ftray.get(Ledger.options(name="ledger", lifetime="detached").remote().add.remote(1000)))
"""
CALL = """
import sys, ftray
ftray.init(sys.argv[1], namespace="bank", log_to_driver=False)
try:
    print(ftray.get(getattr(ftray.get_actor(sys.argv[2]), sys.argv[3]).remote(1), timeout=50))
except ftray.exceptions.ActorDiedError as error:
    print(error)
"""
NEW_CODE = """
from entries import Entry

class Book:
    def total(self, factor):
        return factor * sum(each.amount for each in self.entries if isinstance(each, Entry))
"""


@pytest.fixture
def cluster():
    with ExitStack() as stack:
        yield MixedCluster(stack)


def run(mixed: MixedCluster, release: Path, *arguments: str) -> str:
    return mixed.python(release, "head", *arguments).communicate()[0].strip()


def ask(mixed: MixedCluster, *arguments: str, release: Path = ROOT) -> dict:
    return json.loads(run(mixed, release, "-m", "ftray.cli", *arguments, "--address", mixed.heads[0], "--json"))


def call(mixed: MixedCluster, name: str, method: str) -> str:
    return run(mixed, ROOT, "-c", CALL, mixed.heads[0], name, method)


def replace_head(mixed: MixedCluster, head, pid: int, keep_folder: bool) -> None:
    os.kill(pid, signal.SIGKILL)
    head.wait()
    if not keep_folder:
        os.rename(f"{mixed._root}/gcs", f"{mixed._root}/former-gcs")
    wait_ready(mixed.start_only_head(ROOT))


@pytest.mark.timeout(180)
def test_an_actor_whose_module_is_gone_is_exported_given_new_code_and_backed_up(tmp_path, cluster):
    head = cluster.start_only_head(ROOT)
    old = tmp_path / "old"
    new = tmp_path / "new"
    for folder in (old, new):
        folder.mkdir()
        (folder / "entries.py").write_text(ENTRIES)
    (new / "book.py").write_text(NEW_CODE)
    pid = wait_ready(head)
    assert run(cluster, ROOT, "-c", CREATE, cluster.heads[0], str(old)) == "1000"
    (old / "entries.py").unlink()

    answer = ask(cluster, "restart-actor", "ledger")
    assert not answer["ok"] and answer["state"] == "PARKED" and "No module named 'entries'" in answer["error"]
    assert "No module named 'entries'" in call(cluster, "ledger", "add")
    (row,) = ask(cluster, "list", "actors", "--filter", "state=PARKED")["rows"]
    assert (row["name"], row["state"]) == ("ledger", "PARKED") and "No module named 'entries'" in row["reason"]
    assert ask(cluster, "export-actor", "ledger", str(tmp_path / "export"))["ok"]
    assert pickle.loads((tmp_path / "export").read_bytes()).state["entries"][0].amount == 1000
    assert "durable=True" in ask(cluster, "export-actor", "plain", str(tmp_path / "other"))["error"]

    answer = ask(cluster, "restart-actor", "ledger", "--class", "book:Book", "--working-dir", str(new))
    assert answer == {"ok": True, "actor_id": row["actor_id"], "class_name": "Book", "state": "ALIVE"}
    assert ask(cluster, "heads", "backup", str(tmp_path / "backup"))["actor_states"] == 1
    new.rename(tmp_path / "gone")
    replace_head(cluster, head, pid, keep_folder=False)
    assert len(ask(cluster, "heads", "restore", str(tmp_path / "backup"))["started"]) == 2
    assert call(cluster, "ledger", "total") == "1000"


@pytest.mark.timeout(120)
def test_the_state_files_and_backups_of_the_release_before_parking_are_used(tmp_path, cluster, release_at):
    release = release_at("5f46064")
    backup = str(tmp_path / "backup")
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "entries.py").write_text(ENTRIES)
    head = cluster.start_only_head(release)
    pid = wait_ready(head)
    assert run(cluster, release, "-c", CREATE, cluster.heads[0], str(tmp_path / "code")) == "1000"
    assert ask(cluster, "heads", "backup", backup, release=release)["ok"]

    replace_head(cluster, head, pid, keep_folder=True)
    assert call(cluster, "ledger", "add") == "1001"
    assert len(ask(cluster, "list", "actors", release=release)["rows"]) >= 1
    assert ask(cluster, "kill-actor", "ledger")["ok"] and ask(cluster, "kill-actor", "plain")["ok"]
    answer = ask(cluster, "heads", "restore", backup)
    assert [[row["name"] for row in answer[change]] for change in ("started", "skipped")] == [["plain"], ["ledger"]]
    assert call(cluster, "plain", "add") == "1"


BANK = """
import sys, ftray
ftray.init(sys.argv[1], namespace="bank", log_to_driver=False)

@ftray.remote(durable=True, num_cpus=0, lifetime="detached")
class Account:
    def __init__(self, other=None):
        self.balance, self.other, self.terms = 0, other, ftray.put(100)
    def deposit(self, amount):
        self.balance += amount
        return self.balance
    def pay(self, amount):
        return ftray.get(self.terms) + ftray.get(self.other.deposit.remote(amount))

alice = Account.options(name="alice").remote(Account.options(name="bob").remote())
for _ in range(3):
    ftray.get(alice.pay.remote(1))
    ftray.kill(alice, no_restart=False)
print(ftray.get(alice.pay.remote(1)))
"""


@pytest.mark.timeout(120)
def test_actors_that_are_restored_into_a_new_cluster_call_each_other(tmp_path, cluster):
    pid = wait_ready(head := cluster.start_only_head(ROOT))
    assert run(cluster, ROOT, "-c", BANK, cluster.heads[0]) == "104"
    assert ask(cluster, "heads", "backup", str(tmp_path / "backup"))["actor_states"] == 2
    replace_head(cluster, head, pid, keep_folder=False)
    assert len(ask(cluster, "heads", "restore", str(tmp_path / "backup"))["started"]) == 2
    assert call(cluster, "alice", "pay") == "105"
