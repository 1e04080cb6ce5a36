"""Type checkers know `.remote`: mypy and pyright on the programs in `tests/support/typed` and in the manual.

A comment at the end of a line says what is reported for it, and for no other line may anything be:

    # wrong                  an error
    # wrong: mypy            an error, which only mypy finds
    # is T; pyright: U       what `reveal_type` says: T, but U for pyright (names without their modules)

`mypy` has the plugin `ftray.mypy`, `alone` is mypy without it. pyright comes as basedpyright, which contains it and
needs no network.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.processes import ROOT
from support.snippets import snippets

pytestmark = [pytest.mark.heavy, pytest.mark.slow, pytest.mark.timeout(300)]

CHECKERS = ("mypy", "alone", "pyright")
ERROR = "an error"
COMMENT = re.compile(r"#\s+(?:(wrong)(?::\s*([\w, ]+))?|is\s+(.+))$")
PAGES = (
    "README.md",
    "docs/tasks.md",
    "docs/actors.md",
    "docs/from-ray.md",
    "docs/reference/tasks.md",
    "docs/reference/actors.md",
    "docs/reference/ray.md",
)
UNTYPED = ('# mypy: disable-error-code="no-untyped-def,no-untyped-call,untyped-decorator"', "# pyright: standard")
PYRIGHTS_OWN = {
    "sum(ftray.get([fibonacci.remote(n - 1)": "the result of the function is to be inferred from itself",
    "ftray.remote(sum)": "of an overloaded function, the first signature alone counts for references",
}
"""Right lines of the manual that pyright reports, and why no types of ours can help it."""


def page_as_program(page: str) -> str:
    """The snippets, each in the lines that it has on the page."""
    text = (ROOT / page).read_text(encoding="utf-8")
    lines = [*UNTYPED, *[""] * text.count("\n")]
    for part in snippets(text):
        code = part.code.splitlines()
        lines[part.line : part.line + len(code)] = code
    return "\n".join(lines)


TYPED = ROOT / "tests" / "support" / "typed"
PROGRAMS = {path.name: path.read_text(encoding="utf-8") for path in sorted(TYPED.glob("*.py"))}
PROGRAMS |= {re.sub(r"\W", "_", page.lower()) + ".py": page_as_program(page) for page in PAGES}
RUNS = [
    (checker, program)
    for checker in CHECKERS
    for program, source in PROGRAMS.items()
    # Without the plugin mypy has no idea of decorated classes.
    if checker != "alone" or "\nclass" not in source
]


def expected(source: str, checker: str) -> dict[int, str]:
    """What a checker is to say of each line."""
    said = {}
    for number, line in enumerate(source.splitlines(), 1):
        if (comment := COMMENT.search(line)) is None:
            continue
        wrong, only, types = comment.groups()
        if types:
            usual, *others = types.split("; ")
            said[number] = dict(other.split(": ", 1) for other in others).get(checker, usual)
        elif wrong and (not only or checker in only.split(", ")):
            said[number] = ERROR
    return said


def revealed(message: str) -> str:
    """The type in what a checker answers to `reveal_type`."""
    return re.sub(r"\b(?:\w+\.)+(?=\w)", "", re.findall(r'"([^"]+)"', message)[-1])


def read_mypy(output: str) -> Iterator[tuple[str, int, str, str]]:
    for line in output.splitlines():
        said = json.loads(line)
        yield said["file"], said["line"], said["severity"], said["message"]


def read_pyright(output: str) -> Iterator[tuple[str, int, str, str]]:
    for said in json.loads(output)["generalDiagnostics"]:
        yield said["file"], said["range"]["start"]["line"] + 1, said["severity"], said["message"]


Said = dict[tuple[str, str], dict[int, str]]
"""Checker and program -> line -> what is said of it."""


@pytest.fixture(scope="module")
def said(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Said:
    """What each checker says of each line of each program. They run side by side."""
    folder = tmp_path_factory.mktemp("types")
    for program, source in PROGRAMS.items():
        (folder / program).write_text(source, encoding="utf-8")

    def start(*command: str) -> subprocess.Popen[str]:
        variables = {**os.environ, "PYTHONPATH": str(ROOT), "MYPYPATH": str(ROOT)}
        return subprocess.Popen(
            [sys.executable, "-m", *command], cwd=folder, env=variables, stdout=subprocess.PIPE, text=True
        )

    settings = {"include": ["."], "extraPaths": [str(ROOT)], "typeCheckingMode": "strict"}
    (folder / "pyrightconfig.json").write_text(json.dumps(settings))
    running = {"pyright": start("basedpyright", "--outputjson", "--pythonpath", sys.executable)}
    for name, plugins in (("mypy", "plugins = ftray.mypy"), ("alone", "")):
        # "silent": ftray's own modules are read as those of an installed package are, without what is in functions.
        (folder / f"{name}.ini").write_text(f"[mypy]\nfollow_imports = silent\n{plugins}\n")
        cache = str(request.config.cache.mkdir(f"types-{name}"))
        options = ("--strict", "--output", "json", "--config-file", f"{name}.ini", "--cache-dir", cache)
        running[name] = start("mypy", *options, *[program for checker, program in RUNS if checker == name])
    found: Said = {run: {} for run in RUNS}
    for name, process in running.items():
        output, _ = process.communicate()
        for file, line, severity, message in (read_pyright if name == "pyright" else read_mypy)(output):
            of = found[name, Path(file).name]
            if severity == "error":
                of[line] = f"{ERROR}: {message}"
            else:
                of.setdefault(line, revealed(message))
    return found


@pytest.mark.parametrize(("checker", "program"), RUNS)
def test_what_is_wrong_is_reported_and_nothing_else(said: Said, checker: str, program: str) -> None:
    source = PROGRAMS[program]
    wanted = expected(source, checker)
    got = said[checker, program]
    if checker == "pyright":
        own = [number for number, line in enumerate(source.splitlines(), 1) if any(x in line for x in PYRIGHTS_OWN)]
        got = {line: what for line, what in got.items() if line not in own}
    differences = [
        f"{program}:{line}: wanted {wanted.get(line, 'nothing')}, got {got.get(line, 'nothing')}"
        for line in sorted({*wanted, *got})
        if got.get(line, "").partition(": ")[0] != wanted.get(line, "")
    ]
    assert not differences, "\n".join(["", *differences])
