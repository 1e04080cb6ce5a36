"""`serve_rates.py handle|http`: prints the requests a second of an empty replica, and their 99th percentile."""

from __future__ import annotations

import asyncio
import json
import socket
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import ray
from ray import serve

CALLERS = 32
WARM_UP_S = 2.0
MEASURE_S = 8.0


@serve.deployment(max_ongoing_requests=100, logging_config={"enable_access_log": False})
class Nothing:
    async def __call__(self, request: object = None) -> str:
        return "ok"


async def figures(connect: Callable[[], Awaitable[Any]]) -> dict[str, float]:
    """Each caller sends its next request when it has the answer to the last."""
    began = time.perf_counter() + WARM_UP_S
    latencies: list[float] = []

    async def caller() -> None:
        request = await connect()
        while (sent := time.perf_counter()) < began + MEASURE_S:
            await request()
            if sent >= began:
                latencies.append(time.perf_counter() - sent)

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    return {
        "value": len(latencies) / MEASURE_S,
        "p99_ms": statistics.quantiles(latencies, n=100)[-1] * 1000,
    }


async def measure(handle: Any, port: int) -> dict[str, float]:
    async def by_handle() -> Any:
        return handle.remote

    async def by_http() -> Any:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)

        async def request() -> None:
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200"), head
            await reader.readuntil(b"0\r\n\r\n" if b"chunked" in head else b"ok")

        return request

    return await figures(by_handle if sys.argv[1] == "handle" else by_http)


def main() -> None:
    ray.init(log_to_driver=False)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    serve.start(proxy_location="HeadOnly", http_options={"port": port})
    handle = serve.run(Nothing.bind())  # type: ignore[attr-defined]
    print(json.dumps(asyncio.run(measure(handle, port))))
    serve.shutdown()


if __name__ == "__main__":
    main()
