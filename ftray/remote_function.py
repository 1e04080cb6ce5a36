"""Remote functions under the module path that Ray's users know (`ray.remote_function`)."""

from __future__ import annotations

from ftray.api.task_function import RemoteFunction

__all__ = ["RemoteFunction"]
