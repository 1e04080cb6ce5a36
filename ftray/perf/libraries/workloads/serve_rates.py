"""Requests a second and their 99th percentile, for one replica that does nothing. Prints the figures as JSON."""

from __future__ import annotations

import asyncio
import json
import socket
import statistics
import time

import ray
from ray import serve

CALLERS = 32
WARM_UP_S = 2.0
MEASURE_S = 8.0


@serve.deployment(max_ongoing_requests=100, logging_config={"enable_access_log": False})
class Nothing:
    async def __call__(self, request=None):
        return "ok"


async def figures(name, connect):
    """Each caller sends its next request when it has the answer to the last."""
    began = time.perf_counter() + WARM_UP_S
    latencies = []

    async def caller():
        request = await connect()
        while (sent := time.perf_counter()) < began + MEASURE_S:
            await request()
            if sent >= began:
                latencies.append(time.perf_counter() - sent)

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    return {
        f"Serve by {name}, requests/s": len(latencies) / MEASURE_S,
        f"Serve by {name}, 99th percentile, ms": statistics.quantiles(latencies, n=100)[-1] * 1000,
    }


async def measure(handle, port):
    async def by_handle():
        return handle.remote

    async def by_http():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)

        async def request():
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200"), head
            await reader.readuntil(b"0\r\n\r\n" if b"chunked" in head else b"ok")

        return request

    return {**await figures("handle", by_handle), **await figures("HTTP", by_http)}


def main():
    ray.init(log_to_driver=False)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    serve.start(proxy_location="HeadOnly", http_options={"port": port})
    print(json.dumps(asyncio.run(measure(serve.run(Nothing.bind()), port))))
    serve.shutdown()


if __name__ == "__main__":
    main()
