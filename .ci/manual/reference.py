"""`make reference`: writes the pages of the manual that are generated from the code.

The pages are committed, so that they can be read in the repository. tests/unit/project/test_reference.py fails if one
is out of date.

Rejected: a plugin of the site generator that reads docstrings (only the site would have the reference).
"""

from __future__ import annotations

from pathlib import Path

from manual import api_pages, commands_page, errors_page, settings_page

DOCS = Path(__file__).resolve().parents[2] / "docs"


def pages() -> dict[Path, str]:
    return {
        DOCS / "cli.md": commands_page.page(),
        DOCS / "errors.md": errors_page.page(),
        DOCS / "reference" / "settings.md": settings_page.page(),
        **{DOCS / "reference" / name: text for name, text in api_pages.pages().items()},
    }


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8")
