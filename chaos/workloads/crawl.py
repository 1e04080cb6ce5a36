"""Runs `crawler.py`, the example of docs/crawler.md, against a local API, and checks that it has found every page.

Role: an ordinary program on ftray. A round is one crawl. The API runs in threads of this process, on the loopback
interface, so all nodes must be on this machine's network.
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from typing import Any

from .base import Workload, WorkloadContext, WrongResultError

PAGES = 1_200
LINKS = 10
FLAKY_EVERY = 50
REQUESTS_PER_S_MAX = 400
"""The crawler asks for less. A restart of its limiter allows one more burst."""


class Api(ThreadingHTTPServer):
    """Serves `/0` to `/1199`. Each page links to its children and to the first page, and some fail once."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.refusals = 0
        """The number of requests that have exceeded the rate limit."""
        self._lock = threading.Lock()
        self._times_s: deque[float] = deque(maxlen=REQUESTS_PER_S_MAX)
        self._flaky = set(range(1, PAGES, FLAKY_EVERY))

    def status_for(self, number: int) -> HTTPStatus:
        with self._lock:
            now_s = time.monotonic()
            if len(self._times_s) == REQUESTS_PER_S_MAX and now_s - self._times_s[0] < 1:
                self.refusals += 1
                return HTTPStatus.TOO_MANY_REQUESTS
            self._times_s.append(now_s)
            if number in self._flaky:
                self._flaky.remove(number)
                return HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.OK


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Api

    def handle(self) -> None:
        with suppress(ConnectionError):  # The client was killed.
            super().handle()

    def do_GET(self) -> None:
        number = int(self.path.removeprefix("/"))
        children = range(number * LINKS + 1, min((number + 1) * LINKS + 1, PAGES))
        body = json.dumps({"title": f"page {number}", "links": [f"/{each}" for each in (0, *children)]}).encode()
        self.send_response(self.server.status_for(number))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def local_api() -> Iterator[Api]:
    with Api() as api:
        threading.Thread(target=api.serve_forever, daemon=True).start()
        try:
            yield api
        finally:
            api.shutdown()


class Crawling:
    def __init__(self) -> None:
        self._crawler = import_module("ftray.chaos.workloads.crawler")  # mypy knows this folder by another name.

    def round(self, number: int) -> None:
        with local_api() as api:
            titles, failed = self._crawler.crawl(api.url, "/0")
        if titles != {f"/{each}": f"page {each}" for each in range(PAGES)} or failed:
            raise WrongResultError(f"round {number} has found {len(titles):,} of {PAGES:,} pages", *map(str, failed))
        if api.refusals:
            raise WrongResultError(f"round {number} has exceeded the rate limit with {api.refusals:,} requests")


def make(context: WorkloadContext) -> Workload:
    return Crawling()
