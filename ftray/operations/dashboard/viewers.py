"""The routes that are open to a viewer token, beside the pages and the public ones.

Role: pure data. Rule: a route that is not listed is refused. A viewer's request is also served through a connection
that has only the viewer token, so the nodes apply their own rules to it (`wire/viewers.py`).
"""

from __future__ import annotations

_READ = (
    "/api/autoscaler",
    "/api/cluster",
    "/api/dashboards",
    "/api/heads",
    "/api/history",
    "/api/incidents",
    "/api/incidents/{id}",
    "/api/job_tasks/{id:path}",
    "/api/jobs",
    "/api/jobs/",
    "/api/jobs/{id:path}",
    "/api/jobs/{id:path}/logs",
    "/api/jobs/{id:path}/logs/read",
    "/api/jobs/{id:path}/logs/tail",
    "/api/logs",
    "/api/logs/read",
    "/api/logs/writer",
    "/api/names",
    "/api/session",
    "/api/summary/{kind}",
    "/api/task_attempts/{id}",
    "/api/task_stream",
    "/api/usage",
    "/api/usage/{kind}/{id:path}",
    "/api/utilization",
    "/api/v0/{kind}",
    "/api/v0/{kind}/{id:path}",
    "/api/version",
    "/metrics",
)
ROUTES = frozenset((("POST", "/api/logout"), *((method, path) for path in _READ for method in ("GET", "HEAD"))))
"""Methods and paths. A websocket counts as GET."""
