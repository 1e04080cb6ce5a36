"""Validation of the options `copies` and `timeout_s`."""

from __future__ import annotations

from typing import Any

import pytest

import ftray


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        *(("copies", value, ValueError) for value in (0, -1)),
        *(("copies", value, TypeError) for value in (True, 2.0, "2")),
        *(("timeout_s", value, ValueError) for value in (0, -1.5, float("nan"))),
        *(("timeout_s", value, TypeError) for value in (True, "5", 1j)),
    ],
)
def test_a_bad_value_is_refused_where_it_is_given(name: str, value: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match=f"{name} of the remote function"):
        ftray.remote(**{name: value})(abs)
    with pytest.raises(error, match=f"{name} of the remote function"):
        ftray.remote(abs).options(**{name: value})


@pytest.mark.parametrize("name", ["copies", "timeout_s"])
def test_actors_and_methods_say_what_to_use_instead(name: str) -> None:
    with pytest.raises(TypeError, match=f"{name} is an option of tasks, not of .*ftray"):
        ftray.remote(**{name: 2})(type("Plain", (), {}))
    with pytest.raises(TypeError, match=f"{name} is an option of tasks, not of .*ftray"):
        ftray.method(**{name: 2})(lambda self: None)
