"""Sends an exiting driver the last output of its workers, after they have reported their unread errors, their
unfinished tasks, and where the files are that they have written.

Role: shell, under the reactor's lock. Only workers that have submitted tasks are asked, so other jobs end at once.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ftray.base import system
from ftray.base.wire.messages import FilesKept, HasExitReports, ReportAtExit, TasksLeft
from ftray.base.wire.router import Router
from ftray.base.wire.text import shown
from ftray.raylet.base.clients import Client
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.runtime_envs.job_folders import JobFolders
from ftray.raylet.workers.processes import Processes

REPLY_MS = 500.0
"""The reports of a worker that takes longer are only in its log file."""
_decode_tasks = msgspec.msgpack.Decoder(list[TasksLeft]).decode


class LastOutput:
    def __init__(
        self, processes: Processes, queries: WorkerQueries, job_folders: JobFolders, router: Router[Client]
    ) -> None:
        self._job_folders = job_folders
        self._processes = processes
        self._queries = queries
        self._reporters: dict[Client, None] = {}
        router.register(HasExitReports, lambda client, message: self._reporters.setdefault(client))

    def on_client_gone(self, client: Client) -> None:
        self._reporters.pop(client, None)

    def send(self, driver: Client) -> None:
        def finish(place: str) -> None:
            if place:
                driver.link.send(FilesKept(shown(place), shown(system.hostname())))
            self._processes.send_last_output(driver)

        def on_reported(replies: list[Reply[list[TasksLeft]]]) -> None:
            for reply in replies:
                with suppress(ValueError):
                    for tasks in reply.answer or ():
                        driver.link.send(tasks)
            self._job_folders.find_written(driver.job_id, finish)

        workers = [each for each in self._reporters if each.job_id == driver.job_id]
        self._queries.request(workers, ReportAtExit, _decode_tasks, REPLY_MS, on_reported)
