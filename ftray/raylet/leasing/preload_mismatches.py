"""Moves work that has not begun, when its worker finds that another kind of worker suits the code.

Role: shell, under the reactor's lock. None of the work's code has run, so the move spends no retry or restart.
"""

from __future__ import annotations

from ftray.base.wire.lease_messages import PreloadMismatch, PreloadVerdict
from ftray.raylet.base.clients import Client
from ftray.raylet.leasing.actors import Actors, Stage
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.workers.processes import Processes


class PreloadMismatches:
    def __init__(self, processes: Processes, leases: Leases, actors: Actors) -> None:
        self._processes = processes
        self._leases = leases
        self._actors = actors

    def on_mismatch(self, client: Client, message: PreloadMismatch) -> None:
        moves = True
        if message.missing:
            moves = self._leases.preloading.on_needed(client, message.missing)
        elif message.is_stale:
            self._leases.preloading.on_stale(client)
        else:
            self._leases.preloading.bar(client, message.problem)
        actor = self._actors.in_worker(client.worker_id)
        if moves and actor is not None and actor.stage is Stage.CREATING:
            self._actors.start_over(actor, client)
            self._processes.kill(client.worker_id, "its libraries do not suit its actor")
        else:
            client.link.send(PreloadVerdict(message.request, client.lease_id in self._leases.by_id))
