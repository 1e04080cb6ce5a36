"""Links of the manual: they lead somewhere, in the tree and where the README stands alone."""

from __future__ import annotations

import functools
import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
LINK = re.compile(r"\]\(([^)\s]+)\)")
ELSEWHERE = re.compile(r"[a-z]+:")


def without_code(text: str) -> str:
    return re.sub(r"(?ms)^```.*?^```|`[^`\n]*`", "", text)


@functools.cache
def anchors(page: Path) -> set[str]:
    """Those that a heading has, as sites that show Markdown make them."""
    headings = re.findall(r"(?m)^#+ (.+)$", re.sub(r"(?ms)^```.*?^```", "", page.read_text("utf-8")))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_files_and_headings(page: Path) -> None:
    wrong = []
    for link in LINK.findall(without_code(page.read_text("utf-8"))):
        if not ELSEWHERE.match(link):
            path, _, anchor = link.partition("#")
            target = (page.parent / path) if path else page
            if not target.exists() or (anchor and anchor not in anchors(target.resolve())):
                wrong.append(link)
    assert not wrong


def test_the_index_has_every_page() -> None:
    index = ROOT / "docs" / "README.md"
    listed = {(index.parent / link).resolve() for link in LINK.findall(index.read_text("utf-8"))}
    reached_otherwise = {index, ROOT / "README.md", ROOT / "docs" / "examples" / "faults" / "README.md"}
    assert set(PAGES) - listed - reached_otherwise == set()


def test_the_readme_of_a_package_has_no_link_into_the_tree() -> None:
    made = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["hatch"]["metadata"]["hooks"]
    text = (ROOT / "README.md").read_text("utf-8")
    before = len(LINK.findall(without_code(text)))
    for each in made["fancy-pypi-readme"]["substitutions"]:
        text = re.sub(each["pattern"], each["replacement"], text)
    links = LINK.findall(without_code(text))
    assert before > 5 and all(ELSEWHERE.match(link) for link in links)
    assert "docs/tutorial.md" in text and "](docs" not in text
    assert not re.search(r"(?m)^!", text), "what is left of an image"
