"""Disk and memory faults: exhaustion and corrupted files.

Role: shell. A full disk and low memory are published on the board and emulated in the node (`layer.py`), because real
exhaustion would harm other users of the machine. A driver really fills the object store (`filler.py`), and files are
really corrupted.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from ftray.chaos.conditions import Condition, ConditionKind
from ftray.chaos.faults import FaultKind
from ftray.chaos.injector import Injection, NoVictimError, Victim, board_of, busy_node, head_of, send, victim_of
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import ClusterError, NodeProcess
from ftray.gcs.journal import HEADS_JOURNAL_NAME
from ftray.gcs.state.errors import JournalCorruptError
from ftray.raylet.session.spec import SpecError

STORE_SHARE = 0.6
"""The fraction of a node's object store to fill."""


def _any_node(context: FaultContext) -> NodeProcess:
    """Chooses a node. It may be the driver's, which survives a full disk or store."""
    return context.rng.choice([node for node in list(context.cluster.nodes) if node.ready])


def _exhaust(context: FaultContext, what: ConditionKind, victim: Victim) -> Injection:
    board = board_of(context)
    key = (what, victim.process.name)
    at_ms = clock_ms()
    board.hold(key, [Condition(what, victim.process.name)])
    return victim.hit(context, at_ms, lambda: board.hold(key, []))


def fill_disk(context: FaultContext, kind: FaultKind) -> Injection:
    victim = Victim(_any_node(context)) if kind.target == "node" else victim_of(context, kind)
    return _exhaust(context, "full-disk", victim)


def fill_memory(context: FaultContext, kind: FaultKind) -> Injection:
    """Picks a node with running tasks, one of which it will kill."""
    return _exhaust(context, "short-memory", busy_node(context))


def fill_store(context: FaultContext, kind: FaultKind) -> Injection:
    node = _any_node(context)
    size = int(context.cluster.object_store_bytes * STORE_SHARE)
    at_ms = clock_ms()
    filler = subprocess.Popen(
        [sys.executable, "-m", "ftray.chaos.filler", str(size)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        process_group=0,
        env={**os.environ, **context.cluster.environ, "FTRAY_ADDRESS": node.session_dir},
    )
    context.helpers.append(filler)

    def end() -> None:
        with filler:
            filler.kill()
        context.helpers.remove(filler)

    return Injection(f"{size >> 20} MB in the store of node {node.node_id[:6]}", [filler.pid], at_ms, end)


def damage(context: FaultContext, kind: FaultKind) -> Injection:
    return _corrupt_spilled(context) if kind.target == "spilled" else _corrupt_journal(context, kind.action == "erase")


def _corrupt_spilled(context: FaultContext) -> Injection:
    """Corrupts one byte of a spilled object."""
    folders = [Path(node.session_dir, "spill") for node in list(context.cluster.nodes) if node.ready]
    files = [path for folder in folders for path in folder.glob("*")]
    context.rng.shuffle(files)
    for path in files:
        at_ms = clock_ms()
        if flip(path, context.rng.random()):
            return Injection(f"the spilled object {path}", [], at_ms)
    raise NoVictimError("no object was spilled")


def flip(path: Path, where: float) -> bool:
    """Corrupts the byte at the fraction `where` of a file. Returns False if the file is missing or empty."""
    try:
        with path.open("r+b", buffering=0) as file:
            at = int(os.fstat(file.fileno()).st_size * where)
            former = os.pread(file.fileno(), 1, at)
            return bool(former) and os.pwrite(file.fileno(), bytes([former[0] ^ 0x55]), at) == 1
    except FileNotFoundError:
        return False


def _corrupt_journal(context: FaultContext, emptied: bool) -> Injection:
    """Kills a follower and corrupts or deletes its journal. Its restart must be refused; it is then replaced."""
    victim = head_of(context, leads=False)
    assert victim.head is not None
    index = victim.head
    replica = context.cluster.ask_head(index)["replica"]
    at_ms = send(context.kill, victim.process.pid)

    def restore() -> None:
        cluster = context.cluster
        cluster.kill_head(index)
        journal = Path(cluster.gcs_dir(index), HEADS_JOURNAL_NAME)
        if emptied:
            shutil.rmtree(journal.parent)
        else:
            flip(journal, 0.5)
        try:
            cluster.restart_head(index)
        except ClusterError as error:
            # A node that the cluster refuses to admit reports SpecError.
            if getattr(error.__cause__, "kind", "") != (SpecError if emptied else JournalCorruptError).__name__:
                raise
        else:
            raise ClusterError(f"head {index} started although its journal was damaged or lost")
        cluster.stop_head(index)
        shutil.rmtree(journal.parent)
        cluster.restart_head(index, join=True)
        _replace(context, replica, cluster.endpoints[index])

    return victim.hit(context, at_ms, restore=restore)


def _replace(context: FaultContext, replica: str, endpoint: str) -> None:
    """Replaces the old replica with the head that waits at that endpoint."""
    command = [sys.executable, "-m", "ftray.cli", "heads", "replace", replica, endpoint.removeprefix("tcp:")]
    done = subprocess.run(
        command, env={**os.environ, **context.cluster.environ}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ClusterError(f"{endpoint} could not replace its old replica: {(done.stderr or done.stdout).strip()}")
