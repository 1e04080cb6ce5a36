"""What the node process does with its limits before it is a node."""

from __future__ import annotations

import resource

import pytest

from ftray.exceptions import FtrayError
from ftray.operations.node.main import set_descriptor_limit

MANY = 1 << 30
"""What containers may have."""
MOST = 1 << 20


@pytest.mark.parametrize(
    ("limits", "wanted"),
    [
        ((1024, 4096), (4096, 4096)),
        ((4096, 4096), None),
        ((1024, MANY), (MOST, MANY)),
        ((MANY, MANY), (MOST, MANY)),
        ((1024, resource.RLIM_INFINITY), (MOST, resource.RLIM_INFINITY)),
    ],
)
def test_as_many_descriptors_as_are_of_use(
    limits: tuple[int, int], wanted: tuple[int, int] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Workers inherit the limit, and what their code starts may close all descriptors that there could be."""
    said = []
    monkeypatch.setattr(resource, "getrlimit", lambda which: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda which, limits: said.append(limits))
    set_descriptor_limit()
    assert said == ([wanted] if wanted else [])


def test_too_few_descriptors_are_an_error_that_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda which: (20, 20))
    with pytest.raises(FtrayError, match="may have 20 files open at a time.*ulimit -n"):
        set_descriptor_limit()
