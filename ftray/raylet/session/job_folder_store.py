"""Stores jobs' folders on a machine, where they outlive the nodes that made them.

Role: shell; every method blocks. All nodes of a user on a machine share one root (`scratch.py`):

| path | content |
| --- | --- |
| `node_NODE/` | locked while that node lives (`dir_lock.py`) |
| `node_NODE/run-*/` | a folder in which a job works |
| `node_NODE/incoming-*/` | a folder that a draining node is sending |
| `job_OWNER_ORIGIN/` | the written files of a folder that is not in use, or else a link to the folder |

Rules: each folder has a `Label`, which names the node that is responsible for it. If that node is dead, the next node
of the same cluster adopts the folder, or of one that a backup has told of it. Any other node only removes it once it
has expired.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Container, Sequence

import msgspec

from ftray.base.atomic_files import replace_file, unique_beside
from ftray.base.config import Config
from ftray.base.wire.paths import received
from ftray.raylet.session import dir_lock, job_copies
from ftray.raylet.session.dir_lock import State
from ftray.raylet.session.folders import SessionError, checked_root, folders, remove_tree

log = logging.getLogger("ftray.raylet")

LABEL = "label.1"


class Label(msgspec.Struct):
    """The stored description of a folder, in JSON."""

    owner: str
    """The id of a submitted job's supervisor, or else of the job."""
    origin: str
    """The id of the node on which the job has written the files."""
    cluster_id: str
    keep_ms: int
    expires_s: float = 0.0
    """0 until the job is known to have ended."""
    node_id: str = ""
    """The node that is responsible for the folder."""

    def is_expired(self, is_job_over: bool, now_s: float) -> bool:
        """Starts or cancels the time for which the files are kept, and tells whether it has passed."""
        self.expires_s = (self.expires_s or now_s + self.keep_ms / 1000) if is_job_over else 0.0
        return is_job_over and now_s >= self.expires_s


def kept_folders(root: str) -> list[tuple[str, Label]]:
    """The folders that are not in use."""
    return [(path, _read_label(path)) for path in folders(root, "job_") if not os.path.islink(path)]


class JobFolderStore:
    """One node's access to the root. Methods raise OSError."""

    def __init__(self, root: str, node_id: str) -> None:
        self.root = root
        self._node_id = node_id
        self._own = os.path.join(root, f"node_{node_id}")
        self._making = threading.Lock()

    def kept_path(self, label: Label) -> str:
        return os.path.join(self.root, f"job_{label.owner}_{label.origin[:12]}")

    def working_path(self, name: str) -> str:
        return os.path.join(self._own, f"run-{name}")

    def save(self, path: str, label: Label) -> None:
        """Makes this node responsible for a folder."""
        self._claim()
        label.node_id = self._node_id
        _write_label(path, label)

    def open(self, path: str, label: Label) -> None:
        """Makes a folder for a job to work in, or takes its kept one back."""
        self._claim()
        kept = self.kept_path(label)
        if os.path.islink(kept):
            os.unlink(kept)
        if os.path.isdir(kept):
            os.rename(kept, path)
        os.makedirs(path, exist_ok=True)
        self.save(path, label)
        os.symlink(os.path.relpath(path, self.root), kept)

    def put_away(self, path: str, label: Label) -> None:
        """Moves a folder to its `kept_path`."""
        kept = self.kept_path(label)
        if os.path.islink(kept):
            os.unlink(kept)
        os.rename(path, kept)

    def remove(self, path: str) -> None:
        """A crash never leaves a part of the folder, which would pass for all of it."""
        old = os.path.join(self.root, f"old_{os.urandom(8).hex()}")
        with contextlib.suppress(FileNotFoundError):
            os.rename(path, old)
        remove_tree(old)

    def reduce(self, path: str) -> bool:
        """Leaves only the written files of a folder. If there are none, it removes the folder and returns False."""
        try:
            if not job_copies.has_written_files(path):
                self.remove(path)
                return False
            job_copies.trim(path)
        except OSError as error:
            log.warning("the job's folder %s is kept whole: %s", path, error)
        return True

    # --- from a draining node -----------------------------------------------------------------------------------------

    def begin_receiving(self, transfer: str, size_bytes: int) -> None:
        """Raises ValueError if the disk is too full. Journals and spilled objects may need it too."""
        self._claim()
        disk = os.statvfs(self._own)
        free_bytes = disk.f_bavail * disk.f_frsize
        if size_bytes > free_bytes // 2:
            raise ValueError(
                f"{size_bytes:,} bytes are more than half of the {free_bytes:,} that are free in {self.root}"
            )
        os.mkdir(self._incoming(transfer))

    def receive(self, transfer: str, pieces: Sequence[tuple[str, str, int, bytes]]) -> None:
        path = self._incoming(transfer)
        try:
            os.utime(path)
            for copy, name, offset, data in pieces:
                job_copies.append_piece(os.path.join(path, copy), received(name), offset, data)
        except OSError, ValueError:
            remove_tree(path)
            raise

    def finish_receiving(self, transfer: str, label: Label) -> str:
        """Returns the folder's path. It is not the `kept_path` if the sender has that one, on the same disk."""
        self.save(self._incoming(transfer), label)
        path = self.kept_path(label)
        if os.path.lexists(path):
            path += f"_{transfer}"
        os.rename(self._incoming(transfer), path)
        return path

    def _incoming(self, transfer: str) -> str:
        return os.path.join(self._own, f"incoming-{transfer}")

    # --- after a node's end -------------------------------------------------------------------------------------------

    def sweep(self, cluster_id: str, now_s: float, origins: Container[str] = ()) -> list[tuple[str, Label]]:
        """Cleans up after dead nodes. Returns their folders of this cluster or of these origins, for it to adopt."""
        self._check_root()
        for node in folders(self.root, "node_"):
            if dir_lock.state_of(node) in (State.OVER, None):
                self._vacate(node)
        for path in (*folders(self._own, "incoming-"), *folders(self.root, "old_"), *folders(self.root, dir_lock.NEW)):
            if dir_lock.is_silent(path, self.root):
                remove_tree(path)
        for name in os.listdir(self.root):
            if _is_dangling(path := os.path.join(self.root, name)):
                remove_tree(path)
        found = []
        for path, label in kept_folders(self.root):
            if dir_lock.state_of(os.path.join(self.root, f"node_{label.node_id}")) not in (State.OVER, None):
                continue
            if cluster_id and (label.cluster_id == cluster_id or label.origin in origins):
                found.append((path, label))
            else:
                self._age(path, label, now_s)
        return found

    def close(self, now_s: float) -> None:
        """Keeps what the jobs of this node have written, and gives up its folders. Its workers have ended."""
        if os.path.isdir(self._own):
            self._vacate(self._own)
            for path, label in kept_folders(self.root):  # The node may have put one away without reducing it.
                if label.node_id == self._node_id:
                    self._age(path, label, now_s)
            dir_lock.release(self._own)

    def _vacate(self, node: str) -> None:
        for path in folders(node, "run-"):
            with contextlib.suppress(OSError):  # Another node has been faster, or the next one tries again.
                self.put_away(path, _read_label(path))
        if not folders(node, "run-"):
            remove_tree(node)

    def _age(self, path: str, label: Label, now_s: float) -> None:
        """Lets a folder expire that no node has. A node of its cluster may still find that its job runs."""
        had_expiry = bool(label.expires_s)
        with contextlib.suppress(OSError):
            if label.is_expired(True, now_s):
                self.remove(path)
            elif not had_expiry and self.reduce(path):
                _write_label(path, label)

    def _claim(self) -> None:
        with self._making:
            if not os.path.isdir(self._own):
                self._check_root()
                dir_lock.make(self.root, os.path.basename(self._own))

    def _check_root(self) -> None:
        try:
            checked_root(os.path.dirname(self.root))
            checked_root(self.root)
        except SessionError as error:
            raise PermissionError(f"{error}, with FTRAY_SESSION_ROOT") from None


def _is_dangling(path: str) -> bool:
    return os.path.islink(path) and not os.path.exists(path)


def _read_label(path: str) -> Label:
    """A folder whose label is lost, as by a power failure, is kept for the default time."""
    with contextlib.suppress(OSError, ValueError), open(os.path.join(path, LABEL), "rb") as file:
        return msgspec.json.decode(file.read(), type=Label)
    return Label("unknown", os.urandom(6).hex(), "", Config().job_files_keep_ms)


def _write_label(path: str, label: Label) -> None:
    target = os.path.join(path, LABEL)
    replace_file(target, msgspec.json.encode(label), temporary=unique_beside(target))
