"""The errors of `ftray.util.state`, under Ray's names."""

from __future__ import annotations

from ftray.exceptions import FtrayError


class RayStateApiException(FtrayError):
    """A query was refused, or its answer would be incomplete."""


class ServerUnavailable(RayStateApiException, ConnectionError):
    """No cluster was found, or none of its heads answers."""


class InvalidQueryError(RayStateApiException, ValueError):
    """A filter, limit or other argument is invalid."""
