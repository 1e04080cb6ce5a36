"""Functions and classes on their way to workers: large ones arrive, refused ones say why."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import ftray
from ftray.exceptions import ActorDiedError, TaskError
from ftray.features.current_core import get_core

SESSION = {"num_cpus": 1, "_system_config": {"value_bytes_max": 8_000_000}}
pytestmark = pytest.mark.usefixtures("session")


def function_with(size: int) -> Any:
    table = bytes(size)

    def length() -> int:
        return len(table)

    return ftray.remote(max_retries=0)(length)


def class_with(size: int) -> Any:
    table = bytes(size)

    class Table:
        def length(self) -> int:
            return len(table)

    return ftray.remote(Table)


@pytest.mark.parametrize("size", [1 << 20, 7_500_000])
def test_what_captures_megabytes_runs(size: int) -> None:
    assert ftray.get(function_with(size).remote(), timeout=20) == size
    assert ftray.get(class_with(size).remote().length.remote(), timeout=20) == size


def test_what_is_too_large_is_refused_at_the_call_with_the_remedy() -> None:
    with pytest.raises(ValueError, match=r"length takes 8,.* over the limit of 8,000,000.*ftray.put"):
        function_with(8_000_000).remote()
    with pytest.raises(ValueError, match=r"Table takes 8,.* over the limit of 8,000,000.*ftray.put"):
        class_with(8_000_000).remote()


def test_what_the_gcs_refuses_fails_where_it_is_called_and_blocks_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    core = get_core()
    # A program that believes in a higher limit than its cluster has.
    monkeypatch.setattr(core.runtime, "config", msgspec.structs.replace(core.runtime.config, value_bytes_max=1 << 30))
    # As if the function was evicted. Otherwise a worker whose GCS is slow gets it from this process, and runs it.
    monkeypatch.setattr(core.functions.recent, "get", lambda function_id: None)
    with pytest.raises(TaskError, match="length could not be sent to workers: .* more than the limit of 8000000"):
        ftray.get(function_with(9_000_000).remote(), timeout=20)
    with pytest.raises(ActorDiedError, match="Table could not be sent to workers: .* more than the limit of 8000000"):
        ftray.get(class_with(9_000_000).remote().length.remote(), timeout=20)
    assert ftray.get(function_with(1).remote(), timeout=20) == 1
