"""What commands show people: names stay text, and a cluster that is watched may be gone for a while."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from ftray.cli.output import Failure
from ftray.cli.status import parts
from ftray.cli.status_watch import watch
from ftray.cli.tables import Rows

NODE = {"node_id": "ab" * 16, "pid": 77, "head": True, "gcs_endpoints": []}
OWN: dict[str, Any] = {
    "node": NODE, "resources": {"total": {"CPU": 2.0}, "available": {"CPU": 1.0}}, "workers": [],
    "demands": [{"name": "[red]f[/]\n", "want": 5, "held": 1}],
}  # fmt: skip
STATUS = {**OWN, "nodes": [OWN], "cluster": {"resources": OWN["resources"], "store": {}}, "unanswered": []}


def test_names_are_shown_as_they_are() -> None:
    rows = Rows("name", "held by")
    rows.add("[bold]x[/] :heart:\x1b[31m\n", ["one", "two"])
    out = io.StringIO()
    Console(file=out, markup=False, emoji=False, width=80).print(rows)
    assert "[bold]x[/] :heart:\\x1b[31m\\n  one" in out.getvalue() and "\n  " in out.getvalue()


def printed_tasks(count: int, width: int) -> list[str]:
    rows = Rows("task_id", "name", "pid", "reason")
    for number in range(count):
        rows.add(f"3fa85f..{number:08x}", "日本語_train_model", "4711", "it waits for /a/very/long/path")
    out = io.StringIO()
    Console(file=out, width=width).print(rows)
    return out.getvalue().splitlines()


def test_a_narrow_table_keeps_its_ids_and_wraps_its_text() -> None:
    assert printed_tasks(1, 46) == [
        "task_id           name           reason",
        "3fa85f..00000000  日本語_train_  it waits for",
        "                  model          /a/very/long…",
    ]


@pytest.mark.parametrize("count", [10, 100])
def test_cells_that_fit_are_not_rendered_one_by_one(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rendered = []
    render = Console.render
    monkeypatch.setattr(Console, "render", lambda *arguments: rendered.append(1) or render(*arguments))
    assert len(printed_tasks(count, 160)) == 1 + count
    assert len(rendered) == 1


def test_a_cluster_that_is_gone_for_a_while(capsys: pytest.CaptureFixture[str]) -> None:
    answers = iter([STATUS, Failure("it does not answer", "look into its log"), STATUS])

    def body() -> dict[str, Any]:
        answer = next(answers, None)
        if answer is None:
            raise KeyboardInterrupt
        if isinstance(answer, Failure):
            raise answer
        return answer

    with pytest.raises(SystemExit) as end:
        watch(False, body, 0.0, parts)
    assert end.value.code == 0
    shown = capsys.readouterr().out
    first, gone, again = shown.rstrip().split("\n\n")
    assert "abababababab" in first and "4 more of [red]f[/]\\n" in first
    assert "it does not answer" in gone and "look into its log" in gone and "abababababab" in again


def test_without_a_cluster_at_the_beginning_it_fails(capsys: pytest.CaptureFixture[str]) -> None:
    def body() -> dict[str, Any]:
        raise Failure("none runs", "start one", 3)

    with pytest.raises(SystemExit) as end:
        watch(True, body, 0.0, parts)
    assert end.value.code == 3 and '"ok": false' in capsys.readouterr().out
