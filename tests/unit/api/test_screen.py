"""Lines of workers on the driver's terminal, and where there is none."""

from __future__ import annotations

from collections.abc import Iterable

from ftray.driver.output import fold
from ftray.driver.screen import ERASE_LINE, PALETTE, PLAIN, OutputLine, Screen, cut


def lines(*label: tuple[int, int, str]) -> Iterable[OutputLine]:
    return [OutputLine(stream, f"pid={pid}", "f", text) for stream, pid, text in label]


def test_on_a_terminal_lines_without_an_end_stand_side_by_side_below_the_others() -> None:
    screen = Screen()

    def text(*label: tuple[int, int, str], columns: int = 80) -> str:
        return screen.text(lines(*label), columns, colours=False)

    assert text((-2, 1, "20%")) == "(f pid=1) 20%"
    assert text((1, 3, "whole"), (-2, 1, "40%")) == f"{ERASE_LINE}(f pid=3) whole\n(f pid=1) 40%"
    assert text((-1, 9, "x" * 100)) == f"{ERASE_LINE}(f pid=1) 40%  (f pid=9) " + "x" * 28
    assert text((-1, 7, "0%"), columns=20) == f"{ERASE_LINE}(f pid=1) 40%", "as many as there is room for"
    assert text((2, 1, "100%")) == f"{ERASE_LINE}(f pid=1) 100%\n(f pid=9) " + "x" * 28 + "  (f pid=7) 0%"
    assert text((1, 9, "y"), (1, 7, "1%")) == f"{ERASE_LINE}(f pid=9) y\n(f pid=7) 1%\n"
    assert text((1, 1, "next")) == "(f pid=1) next\n"
    assert text((-2, 1, "x" * 100), columns=20) == "(f pid=1) " + "x" * 9


def test_elsewhere_each_state_is_a_line_once() -> None:
    screen = Screen()
    label = lines((-1, 1, "wait"), (1, 1, "wait"), (1, 1, "wait"), (-1, 1, "wait"), (1, 2, "wait"), (1, 1, "wait on"))
    assert [screen.text([line], columns=0, colours=False) for line in label] == [
        "(f pid=1) wait\n", "", "(f pid=1) wait\n", "(f pid=1) wait\n", "(f pid=2) wait\n", "(f pid=1) wait on\n",
    ]  # fmt: skip


def test_each_worker_has_a_colour_and_keeps_it() -> None:
    screen = Screen()
    label = lines((1, 1, "a"), (1, 2, "b"), (2, 1, "\x1b[31mred"))
    first, second = (f"\x1b[{colour}m" for colour in PALETTE[:2])
    assert [screen.text([line], columns=80, colours=True) for line in label] == [
        f"{first}(f pid=1){PLAIN} a\n", f"{second}(f pid=2){PLAIN} b\n",
        f"{first}(f pid=1){PLAIN} \x1b[31mred{PLAIN}\n",
    ]  # fmt: skip


def test_a_line_is_cut_at_its_width_and_keeps_its_colours() -> None:
    assert cut("\x1b[31mred\x1b[0m and more", 5) == "\x1b[31mred\x1b[0m a"
    assert cut("e\u0301\u6f22\u5b57", 3) == "e\u0301\u6f22", "a mark takes no column, and a wide character two"


def test_what_many_say_at_once_is_said_once() -> None:
    same = lines(*((1, pid, "ready") for pid in range(4)), (1, 7, ""), (-1, 7, "ready"))
    assert [line.text for line in fold(same)] == ["ready [the same from 4 workers]", "", "ready"]
    few = lines(*((1, pid, "ready") for pid in range(3)))
    assert list(fold(few)) == few
