"""Additions to `ray.util.state.api`."""

from __future__ import annotations

from typing import Any

from ftray.compat.ray_only.util.state.common import GetApiOptions, ListApiOptions, StateResource
from ftray.util.state import api

__all__ = ["StateApiClient"]


class StateApiClient:
    """The functions of the state API as methods, for one address."""

    def __init__(self, address: str | None = None) -> None:
        self._address = address

    def list(self, resource: StateResource, options: ListApiOptions, raise_on_missing_output: bool = True) -> Any:
        function = getattr(api, f"list_{resource.value}")
        return function(self._address, raise_on_missing_output=raise_on_missing_output, **vars(options))

    def get(self, resource: StateResource, id: str, options: GetApiOptions | None = None) -> Any:
        """Raises ValueError for a kind whose rows have no id."""
        kind = resource.value if resource is StateResource.OBJECTS else resource.value.removesuffix("s")
        function = getattr(api, f"get_{kind}", None)
        if function is None:
            raise ValueError(f"{resource.value} have no ids: use list() instead")
        return function(id, self._address, (options or GetApiOptions()).timeout)
