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
