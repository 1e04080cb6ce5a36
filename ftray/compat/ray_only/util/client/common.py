"""The classes of Ray Client, which exist for `isinstance`. ftray's client uses those of a driver."""

from __future__ import annotations


class ClientObjectRef:
    """No reference is one."""


class ClientActorHandle:
    """No handle is one."""
