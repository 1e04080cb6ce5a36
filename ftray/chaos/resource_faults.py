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

from ftray.chaos.conditions import Condition, What
from ftray.chaos.injector import Made, Nemesis, begun_again, busy_node, head_of, written_again
from ftray.chaos.network import NO_BOARD
from ftray.chaos.target import Scene
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import ClusterError, NodeProcess
from ftray.gcs.raft.errors import ReplicaRefusedError
from ftray.gcs.raft_host import HEADS_JOURNAL_NAME
from ftray.gcs.state.errors import JournalCorruptError

STORE_SHARE = 0.6
"""The fraction of a node's object store to fill."""


def _full(scene: Scene, what: What, node: NodeProcess, victim: str) -> Made | str:
    board = scene.board
    if board is None:
        return NO_BOARD
    key = (what, node.name)
    at_ms = clock_ms()
    board.hold(key, [Condition(what, node.name)])
    return Made(f"{victim} (process {node.pid})", [node.pid], at_ms, lambda: board.hold(key, []))


def _disk_of_a_node(scene: Scene) -> Made | str:
    """Picks any node, including the driver's, which survives this."""
    node = scene.rng.choice([node for node in list(scene.cluster.nodes) if node.ready])
    return _full(scene, "full-disk", node, f"node {node.node_id[:6]}")


def _memory(scene: Scene) -> Made | str:
    """Picks a node with running tasks, one of which it will kill."""
    found = busy_node(scene)
    if isinstance(found, str):
        return found
    node, workers = found
    made = _full(scene, "short-memory", node, f"node {node.node_id[:6]}")
    if not isinstance(made, str):
        made.recovered, made.workers = begun_again(scene, workers, made.at_ms), workers
    return made


def _disk_of_the_leader(scene: Scene) -> Made | str:
    found = head_of(scene, leads=True)
    if isinstance(found, str):
        return found
    index, head = found
    made = _full(scene, "full-disk", head, f"head {index}")
    if not isinstance(made, str):
        made.recovered = written_again(scene, made.at_ms)
    return made


def _store(scene: Scene) -> Made | str:
    node = scene.rng.choice([node for node in list(scene.cluster.nodes) if node.ready])
    size = int(scene.cluster.object_store_bytes * STORE_SHARE)
    at_ms = clock_ms()
    filler = subprocess.Popen(
        [sys.executable, "-m", "ftray.chaos.filler", str(size)],
        stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, process_group=0,
        env={**os.environ, **scene.cluster.environ, "FTRAY_ADDRESS": node.session_dir},
    )  # fmt: skip
    scene.helpers.append(filler)

    def end() -> None:
        filler.kill()
        filler.wait()
        assert filler.stdin is not None
        filler.stdin.close()
        scene.helpers.remove(filler)

    return Made(f"{size >> 20} MB in the store of node {node.node_id[:6]}", [filler.pid], at_ms, end)


def _damage_spilled(scene: Scene) -> Made | str:
    """Corrupts one byte of a spilled object."""
    folders = [Path(node.session_dir, "spill") for node in list(scene.cluster.nodes) if node.ready]
    files = [path for folder in folders for path in folder.glob("*")]
    scene.rng.shuffle(files)
    for path in files:
        at_ms = clock_ms()
        if flip(path, scene.rng.random()):
            return Made(f"the spilled object {path}", [], at_ms)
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


def _spoil_journal(scene: Scene, emptied: bool) -> Made | str:
    """Kills a follower and corrupts or deletes its journal. Its restart must be refused; it is then replaced."""
    found = head_of(scene, leads=False)
    if isinstance(found, str):
        return found
    index, head = found
    replica = scene.cluster.ask_head(index)["replica"]
    at_ms = clock_ms()
    if not scene.kill(head.pid):
        return "the victim had just exited"

    def come_back() -> None:
        cluster = scene.cluster
        cluster.kill_head(index)
        journal = Path(cluster.gcs_dir(index), HEADS_JOURNAL_NAME)
        if emptied:
            shutil.rmtree(journal.parent)
        else:
            flip(journal, 0.5)
        try:
            cluster.restart_head(index)
        except ClusterError as error:
            if error.kind != (ReplicaRefusedError if emptied else JournalCorruptError).__name__:
                raise
        else:
            raise ClusterError(f"head {index} started although its journal was damaged or lost")
        cluster.stop_head(index)
        shutil.rmtree(journal.parent)
        cluster.restart_head(index, join=True)
        _replace(scene, replica, cluster.endpoints[index])

    return Made(f"head {index} (process {head.pid})", [head.pid], at_ms, comes_back=scene.again(come_back))


def _replace(scene: Scene, replica: str, endpoint: str) -> None:
    """Replaces the old replica with the head that waits at that endpoint."""
    command = [sys.executable, "-m", "ftray.cli", "heads", "replace", replica, endpoint.removeprefix("tcp:")]
    done = subprocess.run(
        command, env={**os.environ, **scene.cluster.environ}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ClusterError(f"{endpoint} could not replace its old replica: {(done.stderr or done.stdout).strip()}")


SPOILING: dict[tuple[str, str], Nemesis] = {
    ("fill-disk", "node"): _disk_of_a_node,
    ("fill-disk", "leader"): _disk_of_the_leader,
    ("fill-memory", "node"): _memory,
    ("fill-store", "node"): _store,
    ("damage", "spilled"): _damage_spilled,
    ("damage", "journal"): lambda scene: _spoil_journal(scene, emptied=False),
    ("erase", "journal"): lambda scene: _spoil_journal(scene, emptied=True),
}
