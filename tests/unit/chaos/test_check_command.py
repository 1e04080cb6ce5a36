"""`ftray check`: saved histories get a verdict, however they were saved, or an error with its place."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from ftray.chaos.checkers.history import History, Operation
from ftray.cli import main

GOOD = History(
    [Operation("ä", 0, 2, "write", ("ß",)), Operation("b", 1, 3, "read", (), "ß"), Operation("b", 4, None, "read")]
)
WRONG = History([Operation("a", 0, 2, "write", ("\ud800",)), Operation("b", 3, 4, "read", (), None)])


def text_of(history: History) -> str:
    """With letters instead of escapes, where they are letters."""
    return "".join(history.to_lines()).encode().decode("unicode-escape")


def run(*words: object, stdin: bytes = b"") -> Result:
    result = CliRunner().invoke(main, ["check", *map(str, words)], input=stdin)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_history_may_be_saved_by_any_editor(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "history.jsonl"
    path.write_bytes(text_of(GOOD).replace("\n", end).encode(encoding))
    result = run(path, "--model", "cas-register")
    assert result.exit_code == 0 and result.output.startswith("linearizable as a CAS register (3 operations, ")
    assert run("-", "--model", "CasRegister", stdin=path.read_bytes()).output == result.output


def test_what_is_impossible_is_explained(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text("".join(WRONG.to_lines()))
    result = run(path, "--model", "Register")
    assert result.exit_code == 1 and "b: read() → None [3 to 4 ms]" in result.output
    answer = json.loads(run(path, "--model", "Register", "--json").output)
    assert (answer["ok"], answer["verdict"], answer["operations"]) == (False, "not linearizable", 2)
    answer = json.loads(run(path, "--model", "Register", "--steps-max", "1", "--json").output)
    assert (answer["ok"], answer["verdict"]) == (False, "undecided")


def test_several_files_are_one_history(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).write_text("".join(History(each for each in WRONG if each.process == name).to_lines()))
    assert run(tmp_path / "b", "--model", "Register").exit_code == 0
    assert run(tmp_path / "a", tmp_path / "b", "--model", "Register").exit_code == 1


def test_a_model_of_ones_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = "from ftray.chaos.checkers.models import Register\nclass Mine(Register): name = 'me'\n"
    (tmp_path / "own_models.py").write_text(source)
    (tmp_path / "history").write_text("".join(GOOD.to_lines()))
    monkeypatch.chdir(tmp_path)
    before = list(sys.path)
    assert "linearizable as a me" in run("history", "--model", "own_models:Mine").output
    assert sys.path == before
    del sys.modules["own_models"]


@pytest.mark.parametrize(
    ("text", "model", "said"),
    [
        (None, "Register", "No such file"),
        ("", "Registre", "there is no model 'Registre'; did you mean 'Register'? Choose from Register, CasRegister"),
        ("", "os:nothing", "'os:nothing' can't be imported"),
        ("", "os:PathLike", "not a subclass of ftray.chaos.checkers.models.Model"),
        ("\n{]", "Register", "history.jsonl: line 2, column 2 of the history: not JSON"),
        ("ä\nü\udcff", "Register", "history.jsonl: line 2 is not valid UTF-8 or UTF-16: save the file as UTF-8"),
        (text_of(GOOD).replace("result", "results"), "Register", "line 1, column 83 of the history: unknown field"),
        ("\n" + text_of(GOOD), "FifoQueue", "history.jsonl: line 2 of the history: ä: write('ß')"),
        (text_of(GOOD), "FifoQueue", "a queue does not know 'write'; it knows put, get"),
        (text_of(GOOD) + text_of(GOOD), "Register", "give each thread"),
    ],
)
def test_what_is_wrong_is_said_with_its_place(tmp_path: Path, text: str | None, model: str, said: str) -> None:
    path = tmp_path / "history.jsonl"
    if text is not None:
        path.write_text(text, encoding="utf-8", errors="surrogateescape", newline="")
    result = run(path, "--model", model)
    assert result.exit_code == 2 and said in " ".join(result.output.split()), result.output
    answer = json.loads(run(path, "--model", model, "--json").output)
    assert answer["ok"] is False and said in " ".join(answer["error"].split())
