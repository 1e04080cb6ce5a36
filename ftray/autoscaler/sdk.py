"""The names of `ray.autoscaler.sdk`. It is a public module above `api`: nothing else in this package imports it."""

from __future__ import annotations

from ftray.api.resource_requests import request_resources

__all__ = ["request_resources"]
