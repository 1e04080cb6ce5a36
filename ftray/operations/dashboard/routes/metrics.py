"""`GET /metrics`: the whole cluster's metrics in Prometheus's text format."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate

from prometheus_client import Metric, generate_latest
from prometheus_client.utils import floatToGoString
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.metric_families import Family
from ftray.operations.admin.metrics import collect

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class _Collector:
    def __init__(self, families: list[Family]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        for family in self._families:
            name, kind, description, boundaries = family.metric
            metric = Metric(name, description, kind)
            for pairs, values in family.series.items():
                labels = dict(pairs)
                if kind != "histogram":
                    metric.add_sample(f"{name}_total" if kind == "counter" else name, labels, values[0])
                    continue
                counts = list(accumulate(values[:-1]))
                for bound, count in zip((*boundaries, float("inf")), counts):
                    metric.add_sample(f"{name}_bucket", labels | {"le": floatToGoString(bound)}, count)  # type: ignore[no-untyped-call]
                metric.add_sample(f"{name}_count", labels, counts[-1])
                metric.add_sample(f"{name}_sum", labels, values[-1])
            yield metric


def render(families: list[Family]) -> bytes:
    return generate_latest(_Collector(families))


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    def metrics(request: Request) -> Response:
        return Response(render(collect(connection)), media_type=CONTENT_TYPE)

    return [Route("/metrics", metrics)]
