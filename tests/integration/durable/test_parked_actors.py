"""An operator's way through a parked actor and a backup."""

from __future__ import annotations

import json
import os
import pickle
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.processes import ROOT
from support.release_cluster import ReleaseCluster, wait_ready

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

@ftray.remote(num_cpus=0, max_restarts=-1)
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
        yield ReleaseCluster(stack)


def run(cluster: ReleaseCluster, release: Path, *arguments: str) -> str:
    return cluster.python(release, "head", *arguments).communicate()[0].strip()


def ask(cluster: ReleaseCluster, *arguments: str) -> dict:
    return json.loads(run(cluster, ROOT, "-m", "ftray.cli", *arguments, "--address", cluster.heads[0], "--json"))


def call(cluster: ReleaseCluster, name: str, method: str) -> str:
    return run(cluster, ROOT, "-c", CALL, cluster.heads[0], name, method)


def replace_head(cluster: ReleaseCluster, head, pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    head.wait()
    os.rename(f"{cluster.root}/gcs", f"{cluster.root}/former-gcs")
    wait_ready(cluster.start_only_head(ROOT))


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
    replace_head(cluster, head, pid)
    assert len(ask(cluster, "heads", "restore", str(tmp_path / "backup"))["started"]) == 2
    assert call(cluster, "ledger", "total") == "1000"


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
    replace_head(cluster, head, pid)
    assert len(ask(cluster, "heads", "restore", str(tmp_path / "backup"))["started"]) == 2
    assert call(cluster, "alice", "pay") == "105"
