"""The figures of a progress bar, and its place among the lines of workers."""

from __future__ import annotations

import pytest

from ftray.api.display.progress_views import Figures
from ftray.driver.screen import ERASE_LINE, OutputLine, Screen


@pytest.mark.parametrize(
    ("figures", "text"),
    [
        (Figures("get", 0, 0, 1, 61.0, 0.0), "get: 0/1 (0%, 1:01 elapsed)"),
        (Figures("wait", 1999, 2, 2000, 5.0, 400.0), "wait: 1,999/2,000 (99%, 2 failed, 400/s, 0:00 left)"),
        (Figures("get", 1, 0, 101, 40.0, 0.025), "get: 1/101 (0%, 40.0 s each, 1:06:40 left)"),
        (Figures("get", 3, 1, 9, 2.0, 1.5, ended=True), "get: 3/9 (33%, 1 failed, 1.5/s, 0:02 elapsed)"),
    ],
)
def test_figures(figures: Figures, text: str) -> None:
    assert str(figures) == text


def test_the_bar_stays_below_workers_lines_until_it_is_removed() -> None:
    screen = Screen()
    assert screen.text([OutputLine(-2, "bar", "", "1/2")], 80, True) == "1/2"
    assert screen.text([OutputLine(1, "pid=1", "f", "said")], 80, False) == f"{ERASE_LINE}(f pid=1) said\n1/2"
    assert screen.text([OutputLine(-2, "bar", "", "")], 80, True) == ERASE_LINE
    assert screen.text([OutputLine(1, "pid=1", "f", "more")], 80, False) == "(f pid=1) more\n"
