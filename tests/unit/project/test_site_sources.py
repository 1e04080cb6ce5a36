"""The pages that `make docs` gives to the site generator. CI builds the whole site in a stage of its own."""

from __future__ import annotations

from pathlib import Path

import pytest
from manual.build_site import Sources, with_empty_lines

INDEX = "# Manual\n\n## Start\n\n| page | about |\n| --- | --- |\n| [Changes](../CHANGELOG.md) | releases |\n"


def sources_with(changelog: str, root: Path) -> Sources:
    (root / "docs").mkdir()
    (root / "docs" / "README.md").write_text(INDEX)
    (root / "docs" / "pi.py").write_text("calls[0](argument)\n")
    (root / "CHANGELOG.md").write_text(changelog)
    return Sources(root, root / "out")


def test_links_follow_the_files_to_their_places_in_the_site(tmp_path: Path) -> None:
    sources = sources_with("[index](docs/README.md#start), [`pi`](docs/pi.py), `calls[0](argument)`", tmp_path)
    sources.copy()
    assert sources.navigation() == [{"Home": "README.md"}, {"Start": [{"Changes": "repository/CHANGELOG.md"}]}]
    copied = (tmp_path / "out" / "repository" / "CHANGELOG.md").read_text()
    assert copied == "[index](../README.md#start), [`pi`](../pi.py.md), `calls[0](argument)`"
    assert "```python\ncalls[0](argument)\n```" in (tmp_path / "out" / "pi.py.md").read_text()


def test_a_broken_link_fails_the_build(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="CHANGELOG.md links to gone.md"):
        sources_with("[gone](gone.md)", tmp_path).copy()


def test_a_list_is_separated_from_its_paragraph_but_not_split() -> None:
    assert with_empty_lines("Rules:\n- one\n  more\n- two\n") == "Rules:\n\n- one\n  more\n- two\n"
