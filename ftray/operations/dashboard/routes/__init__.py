"""The dashboard's routes. Each module exports `routes(connection)`; `guard.py` checks requests before they run."""

from __future__ import annotations

ROUTE_MODULES = (
    "client", "health", "history", "job_files", "jobs", "login", "logs", "metrics", "pages", "profiles", "state",
    "tasks",
)  # fmt: skip
