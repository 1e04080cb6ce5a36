"""Chooses the directory of a head that `ftray start` starts, and keeps the cluster's token in it.

Role: shell. Functions raise OSError and Failure.

Rules
- The same command gets the same directory. An only head's is named after its port alone, so that it may change its
  `--host`. The name also has the host for one of several heads, and if another head runs with that port.
- A stopped only head keeps its port. One of several heads gets its directory too, and refuses it. A directory beside
  it would serve an empty cluster, also to the first command.
- Heads with `--port 0` take the first directory that is not in use, so they resume in the order of their starts.
- The token is stored before the journal is created, so no crash leaves a state that nobody can open.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import itertools
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from ftray.base.atomic_files import replace_file
from ftray.base.wire.handshake import cluster_id_of, is_token_of
from ftray.cli.output import Failure, tell
from ftray.gcs.files import OS_FILES
from ftray.gcs.journal import HEADS_JOURNAL_NAME, stored_header
from ftray.raylet.session.folders import default_gcs_dir, find_sessions, remove_tree
from ftray.raylet.session.state_folder import heads_folder, make_private

TOKEN_FILE = "token"
_CLAIM_FILE = "start.lock"


def has_journal(directory: str) -> bool:
    return any(Path(directory).glob("*.journal"))


def is_replicated(directory: str) -> bool:
    return os.path.exists(os.path.join(directory, HEADS_JOURNAL_NAME))


def claim_directory(root: str, host: str, port: int, has_peers: bool, claims: contextlib.ExitStack) -> str:
    """Returns the head's directory in the state folder. No other command takes it until `claims` is closed."""
    for directory in _candidates(heads_folder(root), host, port, has_peers):
        make_private(directory)
        try:
            fcntl.flock(claims.enter_context((directory / _CLAIM_FILE).open("wb")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        if str(directory) not in _in_use(root):
            return str(directory)
    raise Failure(f"another head already runs or starts at {host}:{port}", "use another --port, or run `ftray stop`")


def _candidates(parent: Path, host: str, port: int, has_peers: bool) -> Iterator[Path]:
    if not port:
        yield from (parent / f"any-port-{number}" for number in itertools.count(1))
    by_port = parent / f"port-{port}"
    by_host = parent / f"port-{port}-{host}"
    if not has_journal(str(by_host)) and (not has_peers or has_journal(str(by_port))):
        yield by_port
    yield by_host


def _in_use(root: str) -> set[str | None]:
    return {session.get("gcs_dir") for session in find_sessions(root)}


def directory_in_root(root: str, host: str, port: int, has_peers: bool) -> str | None:
    """The directory below the session root that has this head's journal, if any. Throwaway heads use it once they are
    replicated, and so did all heads before 0.4.0.

    A head without peers resumes from it only if it began as an only head with this FTRAY_TOKEN. A second, empty cluster
    at the address of that head would attract the nodes that join.
    """
    directory = default_gcs_dir(root, host, port)
    if (header := stored_header(Path(directory, HEADS_JOURNAL_NAME), OS_FILES)) is None:
        return None
    with contextlib.suppress(ValueError):
        token = bytes.fromhex(os.environ.get("FTRAY_TOKEN", ""))
        if has_peers or (is_token_of(token, header.cluster_id) and header.cluster_id != cluster_id_of(token)):
            return directory
    return None


def move_state(source: str, directory: str) -> None:
    """Moves a head's files into a directory without a journal. The journal comes last, so a crash loses nothing."""
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns(HEADS_JOURNAL_NAME), dirs_exist_ok=True)
    os.sync()
    replace_file(
        os.path.join(directory, HEADS_JOURNAL_NAME),
        Path(source, HEADS_JOURNAL_NAME).read_bytes(),
        durable=True,
        mode=0o600,
    )
    remove_tree(source)
    tell(f"Note: this head's state has moved from {source} to {directory}.", err=True)


def latest_namesake(root: str, port: int) -> str | None:
    """The most recently used directory of a stopped head with this port, under any host name or session root."""
    names = (f"port-{port}", f"port-{port}-*") if port else ()
    machines = glob.escape(str(heads_folder(root).parent))
    journals = [path for name in names for path in glob.glob(f"{machines}/*/{name}/*.journal")]
    stopped = [path for path in journals if os.path.dirname(path) not in _in_use(root)]
    return os.path.dirname(max(stopped, key=os.path.getmtime)) if stopped else None


def stored_token(directory: str) -> str:
    """The text of the directory's token file, or '' if it has none."""
    path = Path(directory, TOKEN_FILE)
    try:
        return bytes.fromhex(path.read_text("ascii")).hex()
    except FileNotFoundError:
        return ""
    except ValueError:
        raise Failure(f"{path} is damaged", "delete it, and set FTRAY_TOKEN to the cluster's token") from None


def keep_token(directory: str, token: bytes) -> None:
    """Stores the token, unless the directory has it or a later one. Raises Failure if it is another cluster's."""
    headers = [header for path in Path(directory).glob("*.journal") if (header := stored_header(path, OS_FILES))]
    path = os.path.join(directory, TOKEN_FILE)
    if not all(is_token_of(token, header.cluster_id) for header in headers):
        resume = "unset FTRAY_TOKEN" if os.path.exists(path) else "set FTRAY_TOKEN to its token"
        raise Failure(
            f"{directory} has the state of a cluster with another token",
            f"to resume that cluster, {resume}. For a new cluster, delete that folder, or give another --gcs-dir",
        )
    if not (has_journal(directory) and os.path.exists(path)):
        make_private(Path(directory))
        replace_file(path, token.hex().encode(), durable=True, mode=0o600)
