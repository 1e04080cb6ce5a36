"""Ray Client, as far as libraries ask whether it is in use. It never is: ftray's client has a driver's API."""

from __future__ import annotations

__all__ = ["num_connected_contexts", "ray"]


class _Client:
    def is_connected(self) -> bool:
        return False


ray = _Client()


def num_connected_contexts() -> int:
    return 0
