"""Sends an exiting driver the last output of its workers, after they have reported their unread errors, and
where the files are that they have written.

Role: shell, under the reactor's lock. Only workers that own a failed task are asked, so other jobs end without delay.
"""

from __future__ import annotations

from functools import partial

from ftray import system
from ftray.raylet.base.clients import Client
from ftray.raylet.base.worker_queries import WorkerQueries
from ftray.raylet.runtime_envs.job_folders import JobFolders
from ftray.raylet.workers.processes import Processes
from ftray.wire.messages import FilesKept, HasUnreadErrors, ReportUnreadErrors
from ftray.wire.router import Router
from ftray.wire.text import shown

REPLY_MS = 500.0
"""The reports of a worker that takes longer are only in its log file."""


class LastOutput:
    def __init__(
        self, processes: Processes, queries: WorkerQueries, job_folders: JobFolders, router: Router[Client]
    ) -> None:
        self._job_folders = job_folders
        self._processes = processes
        self._queries = queries
        self._reporters: dict[Client, None] = {}
        router.register(HasUnreadErrors, lambda client, message: self._reporters.setdefault(client))

    def on_client_gone(self, client: Client) -> None:
        self._reporters.pop(client, None)

    def send(self, driver: Client) -> None:
        def finish(place: str) -> None:
            if place:
                driver.link.send(FilesKept(shown(place), shown(system.hostname())))
            self._processes.send_last_output(driver)

        workers = [each for each in self._reporters if each.job_id == driver.job_id]
        find_files = partial(self._job_folders.find_written, driver.job_id, finish)
        self._queries.request(workers, ReportUnreadErrors, REPLY_MS, find_files)
