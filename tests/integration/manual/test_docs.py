"""The pages for users are true: every Python snippet of the guides and the reference runs, and prints what is said.

The ```python blocks of a page are one program, in order; a ```text block after one is what it prints, where `...`
stands for anything. A reference page continues the program of its guide, which saves starting another session.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.processes import ROOT, Driver
from support.snippets import Snippet, snippets

pytestmark = pytest.mark.cold_starts

DOCS = ROOT / "docs"
GUIDE_OF = {DOCS / "reference" / "ray.md": "from-ray.md", DOCS / "reference" / "util.md": "from-dask.md"}
"""The reference pages that continue a guide with another name than their own."""


def pages_by_program() -> dict[str, list[Path]]:
    """The pages with Python blocks. test_walkthroughs.py runs the tutorial, and the API's blocks are signatures."""
    found: dict[str, list[Path]] = {}
    for page in [*sorted(DOCS.glob("*.md")), *sorted(DOCS.glob("reference/*.md"))]:
        if page.name != "tutorial.md" and not page.name.startswith("api") and snippets(page.read_text("utf-8")):
            found.setdefault(GUIDE_OF.get(page, page.name), []).append(page)
    return found


PROGRAMS = pages_by_program()


def program(parts: list[tuple[Path, Snippet]]) -> str:
    """Runs the blocks one after another, and prints a mark before each."""
    return f"""
parts = {[(str(page), each.code, each.line) for page, each in parts]!r}
names = {{"__name__": "__main__"}}
for number, (page, code, line) in enumerate(parts):
    print(f"<<{{number}}>>", flush=True)
    exec(compile("\\n" * line + code, page, "exec"), names)
print("<<end>>", flush=True)
"""


def matches(printed: str, said: str) -> bool:
    """Whether the text is as said; `...` is anything, and worker output may come at any time."""
    own = "".join(line for line in printed.splitlines(keepends=True) if not re.match(r"\(.* pid=\d+\) ", line))
    pattern = ".*?".join(re.escape(part) for part in said.rstrip("\n").split("..."))
    return re.fullmatch(pattern, own.rstrip("\n"), re.DOTALL) is not None


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_snippets_run_and_print_what_the_page_says(name: str) -> None:
    parts = [(page, part) for page in PROGRAMS[name] for part in snippets(page.read_text(encoding="utf-8"))]
    with Driver(program(parts)) as driver:
        assert driver.finish(50) == 0, driver.dump()
        outputs = re.split(r"^<<\w+>>\n", driver.out, flags=re.MULTILINE)[1:]
        assert len(outputs) == len(parts) + 1, driver.dump()
        for (page, part), printed in zip(parts, outputs):
            if part.prints is not None:
                where = f"{page.relative_to(ROOT)}:{part.line}"
                assert matches(printed, part.prints), f"{where}\n--- said\n{part.prints}--- is\n{printed}"
        driver.check_clean()


def test_differences_are_seen() -> None:
    (part,) = snippets("# Page\n```python\nprint(1)\n```\nprints\n```text\n1\n...3\n```\n```text\nnot of it\n```\n")
    assert (part.code, part.line, part.prints) == ("print(1)\n", 2, "1\n...3\n")
    assert matches("1\n2\n3\n", "1\n...3\n")
    assert matches("1\n(f pid=7) hello\n3\n", "1\n3\n")
    assert not matches("1\n2\n", "1\n...3\n")
    assert not matches("1\n3\n4\n", "1\n3\n")
