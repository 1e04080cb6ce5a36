"""The steps of `ftray down` on hosts that are reached by SSH.

Role: shell. All nodes stop at once and without a drain, since no cluster is left that could take their work.
"""

from __future__ import annotations

from ftray.ssh.fleet import Fleet, Remote
from ftray.ssh.messages import Remove


def take_down(fleet: Fleet) -> None:
    """Gives each host the outcome `removed` or `absent`, or an error."""

    def remove(remote: Remote) -> None:
        remote.connection.read_settings()
        fleet.log_in(remote, "down")
        word = fleet.follow_script(remote)
        if word == "agent":
            remote.connection.ask(Remove(), object)
            word = fleet.follow_script(remote)
        remote.outcome = word

    fleet.run(remove, fleet.remotes)
