"""Names of users on a terminal, and colours."""

from __future__ import annotations

import pytest

from ftray.base.wire.text import colours_wanted, visible


def test_names_do_nothing_to_a_terminal() -> None:
    assert visible("f\u00fcr alle [x]") == "f\u00fcr alle [x]"
    assert visible("a\nb\x1b[31m\u202e\ud800") == "a\\nb\\x1b[31m\\u202e\\ud800"
    assert visible("x" * 50, 10) == "xxxxxxx..."


@pytest.mark.parametrize(
    ("environment", "wanted"),
    [
        ({}, None),
        ({"TERM": "xterm"}, None),
        ({"TERM": "dumb"}, False),
        ({"NO_COLOR": "1"}, False),
        ({"NO_COLOR": ""}, None),
        ({"FORCE_COLOR": "1", "TERM": "dumb"}, True),
        ({"FORCE_COLOR": "1", "NO_COLOR": "1"}, False),
    ],
)
def test_colours_as_the_usual_variables_say(environment: dict[str, str], wanted: bool | None) -> None:
    assert colours_wanted(environment) is wanted
