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
from ftray.chaos.injector import Injection, Nemesis, busy_node, head_of, tasks_retried, write_acknowledged
from ftray.chaos.network import NO_BOARD
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import ClusterError, NodeProcess
from ftray.gcs.raft_host import HEADS_JOURNAL_NAME
from ftray.gcs.state.errors import JournalCorruptError
from ftray.session.spec import SpecError

STORE_SHARE = 0.6
"""The fraction of a node's object store to fill."""


def _full(context: FaultContext, what: ConditionKind, node: NodeProcess, victim: str) -> Injection | str:
    board = context.board
    if board is None:
        return NO_BOARD
    key = (what, node.name)
    at_ms = clock_ms()
    board.hold(key, [Condition(what, node.name)])
    return Injection(f"{victim} (process {node.pid})", [node.pid], at_ms, lambda: board.hold(key, []))


def _disk_of_a_node(context: FaultContext) -> Injection | str:
    """Picks any node, including the driver's, which survives this."""
    node = context.rng.choice([node for node in list(context.cluster.nodes) if node.ready])
    return _full(context, "full-disk", node, f"node {node.node_id[:6]}")


def _memory(context: FaultContext) -> Injection | str:
    """Picks a node with running tasks, one of which it will kill."""
    found = busy_node(context)
    if isinstance(found, str):
        return found
    node, workers = found
    made = _full(context, "short-memory", node, f"node {node.node_id[:6]}")
    if not isinstance(made, str):
        made.recovered, made.workers = tasks_retried(context, workers, made.at_ms), workers
    return made


def _disk_of_the_leader(context: FaultContext) -> Injection | str:
    found = head_of(context, leads=True)
    if isinstance(found, str):
        return found
    index, head = found
    made = _full(context, "full-disk", head, f"head {index}")
    if not isinstance(made, str):
        made.recovered = write_acknowledged(context, made.at_ms)
    return made


def _store(context: FaultContext) -> Injection | str:
    node = context.rng.choice([node for node in list(context.cluster.nodes) if node.ready])
    size = int(context.cluster.object_store_bytes * STORE_SHARE)
    at_ms = clock_ms()
    filler = subprocess.Popen(
        [sys.executable, "-m", "ftray.chaos.filler", str(size)],
        stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, process_group=0,
        env={**os.environ, **context.cluster.environ, "FTRAY_ADDRESS": node.session_dir},
    )  # fmt: skip
    context.helpers.append(filler)

    def end() -> None:
        filler.kill()
        filler.wait()
        assert filler.stdin is not None
        filler.stdin.close()
        context.helpers.remove(filler)

    return Injection(f"{size >> 20} MB in the store of node {node.node_id[:6]}", [filler.pid], at_ms, end)


def _corrupt_spilled(context: FaultContext) -> Injection | str:
    """Corrupts one byte of a spilled object."""
    folders = [Path(node.session_dir, "spill") for node in list(context.cluster.nodes) if node.ready]
    files = [path for folder in folders for path in folder.glob("*")]
    context.rng.shuffle(files)
    for path in files:
        at_ms = clock_ms()
        if flip(path, context.rng.random()):
            return Injection(f"the spilled object {path}", [], at_ms)
    return "no object was spilled"


def flip(path: Path, where: float) -> bool:
    """Corrupts the byte at the fraction `where` of a file. Returns False if the file is missing or empty."""
    try:
        with path.open("r+b", buffering=0) as file:
            at = int(os.fstat(file.fileno()).st_size * where)
            former = os.pread(file.fileno(), 1, at)
            return bool(former) and os.pwrite(file.fileno(), bytes([former[0] ^ 0x55]), at) == 1
    except FileNotFoundError:
        return False


def _corrupt_journal(context: FaultContext, emptied: bool) -> Injection | str:
    """Kills a follower and corrupts or deletes its journal. Its restart must be refused; it is then replaced."""
    found = head_of(context, leads=False)
    if isinstance(found, str):
        return found
    index, head = found
    replica = context.cluster.ask_head(index)["replica"]
    at_ms = clock_ms()
    if not context.kill(head.pid):
        return "the victim had just exited"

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

    return Injection(f"head {index} (process {head.pid})", [head.pid], at_ms, restored=context.again(restore))


def _replace(context: FaultContext, replica: str, endpoint: str) -> None:
    """Replaces the old replica with the head that waits at that endpoint."""
    command = [sys.executable, "-m", "ftray.cli", "heads", "replace", replica, endpoint.removeprefix("tcp:")]
    done = subprocess.run(
        command, env={**os.environ, **context.cluster.environ}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ClusterError(f"{endpoint} could not replace its old replica: {(done.stderr or done.stdout).strip()}")


RESOURCE_FAULTS: dict[tuple[str, str], Nemesis] = {
    ("fill-disk", "node"): _disk_of_a_node,
    ("fill-disk", "leader"): _disk_of_the_leader,
    ("fill-memory", "node"): _memory,
    ("fill-store", "node"): _store,
    ("damage", "spilled"): _corrupt_spilled,
    ("damage", "journal"): lambda context: _corrupt_journal(context, emptied=False),
    ("erase", "journal"): lambda context: _corrupt_journal(context, emptied=True),
}
