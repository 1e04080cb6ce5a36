"""The few operations that this suite's programs need, in Ray's API and in that of Dask's futures."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import getitem
from typing import Any, Protocol


class Calls(Protocol):
    def put(self, values: Sequence[Any]) -> Sequence[Any]:
        """Stores each value as an object."""

    def get(self, refs: Sequence[Any]) -> list[Any]: ...

    def task(self, function: Callable[..., Any], results: int = 1) -> Callable[..., Any]:
        """A function that submits a call. It returns a reference, or a list of them for several results."""

    def map(self, function: Callable[..., Any], inputs: Sequence[Any], shared: Any) -> Sequence[Any]:
        """Submits `function(input, shared)` for each input."""


class RayCalls:
    def __init__(self, api: Any) -> None:
        self._api = api

    def put(self, values: Sequence[Any]) -> Sequence[Any]:
        return [self._api.put(value) for value in values]

    def get(self, refs: Sequence[Any]) -> list[Any]:
        return list(self._api.get(list(refs)))

    def task(self, function: Callable[..., Any], results: int = 1) -> Callable[..., Any]:
        submit: Callable[..., Any] = self._api.remote(num_returns=results)(function).remote
        return submit

    def map(self, function: Callable[..., Any], inputs: Sequence[Any], shared: Any) -> Sequence[Any]:
        submit = self.task(function)
        return [submit(each, shared) for each in inputs]


class DaskCalls:
    """Uses Dask's calls for whole lists, and turns off its hashing of arguments. Both make it faster."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def put(self, values: Sequence[Any]) -> Sequence[Any]:
        return list(self._client.scatter(list(values), hash=False, direct=True))

    def get(self, refs: Sequence[Any]) -> list[Any]:
        return list(self._client.gather(list(refs), direct=True))

    def task(self, function: Callable[..., Any], results: int = 1) -> Callable[..., Any]:
        def submit(*arguments: Any) -> Any:
            future = self._client.submit(function, *arguments, pure=False)
            # A task of Dask has one result, so a further task takes each part.
            return future if results == 1 else self._client.map(getitem, [future] * results, range(results), pure=False)

        return submit

    def map(self, function: Callable[..., Any], inputs: Sequence[Any], shared: Any) -> Sequence[Any]:
        return list(self._client.map(function, inputs, [shared] * len(inputs), pure=False))
