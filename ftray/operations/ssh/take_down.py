"""The steps of `ftray down` on hosts that are reached by SSH.

Role: shell. All nodes stop at once and without a drain, since no cluster is left that could take their work.

Rule: no host deletes anything before the backup of all heads' files that could be fetched is on this machine's disk.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from ftray.operations.ssh.fleet import Fleet, Remote
from ftray.operations.ssh.messages import Remove


def take_down(fleet: Fleet, folder: Path, back_up: Callable[[Sequence[Path]], None]) -> None:
    """Gives each host the outcome `removed` or `absent`, or an error. `back_up` gets copies of the heads' directories,
    which are made in `folder`. If it raises, the hosts have the outcome `stopped`, and keep all their files."""

    def stop(remote: Remote) -> None:
        remote.connection.read_settings()
        fleet.log_in(remote, "down")
        word = fleet.follow_script(remote)
        if word == "agent":
            remote.connection.ask(Remove(), object)
            word = fleet.follow_script(remote)
        if word == "stopped":
            remote.connection.receive_files(directories[remote])
        remote.outcome = word

    def remove(remote: Remote) -> None:
        remote.outcome = remote.connection.remove_folder()

    with tempfile.TemporaryDirectory(dir=folder) as copies:
        directories = {each: Path(copies, f"host-{number}") for number, each in enumerate(fleet.remotes, 1)}
        fleet.run(stop, fleet.remotes)
        stopped = [each for each in fleet.usable if each.outcome == "stopped"]
        back_up([directories[each] for each in stopped])
    fleet.run(remove, stopped)
