"""`make docs`: builds the manual's site into build/manual/site, and fails on a broken link or anchor.

The pages are written to be read in the repository, and link to files outside docs/. So this script copies the index,
and all that can be reached from it, into one folder for Zensical. A linked source file becomes a page that shows it.
The navigation is the index: each heading is a section, and each table row's first link is a page.

Rule: the site loads nothing from other hosts. Without Mermaid's script, which npm installs, diagrams stay text.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
MERMAID = HERE / "node_modules" / "@mermaid-js" / "tiny"
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml", ".service": "ini", "": "text"}
"""By suffix, the files that are shown as pages. Others are copied as they are."""
FENCED = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
CODE_OR_LINK = re.compile(r"`[^`]*`|\]\((?![a-z]+:)([^)#\s]+)")
BLOCK_START = re.compile(r"- |\d+\. |\| ")


def with_empty_lines(text: str) -> str:
    """Python-Markdown needs an empty line between a paragraph and a list or table, unlike CommonMark."""
    lines = [""]
    in_block = False
    for line in text.split("\n"):
        starts = bool(BLOCK_START.match(line))
        if starts and not in_block and lines[-1]:
            lines.append("")
        in_block = starts or (in_block and bool(line) and not line.startswith("#"))
        lines.append(line)
    return "\n".join(lines[1:])


class Sources:
    """Copies files of the repository at `root` to `folder`, with their links adapted."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder
        self._index = root / "docs" / "README.md"
        self._reached = [self._index]

    def navigation(self) -> list[dict[str, object]]:
        sections: list[dict[str, object]] = [{"Home": self._index.name}]
        for section in re.split(r"(?m)^## ", self._index.read_text("utf-8"))[1:]:
            links = re.findall(r"(?m)^\| \[([^\]]+)\]\(([^)]+\.md)\)", section)
            pages = [{title: str(self._place((self._index.parent / link).resolve()))} for title, link in links]
            sections.append({section.partition("\n")[0]: pages})
        return sections

    def copy(self) -> None:
        for source in self._reached:  # Copying a page appends the files that it links to.
            target = self._folder / self._place(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            if target.suffix == ".md":
                target.write_text(self._adapted(source, self._markdown(source)), encoding="utf-8")
            else:
                shutil.copyfile(source, target)

    def _place(self, source: Path) -> Path:
        docs = self._index.parent
        if source.is_relative_to(docs):
            path = source.relative_to(docs)
        else:  # The site would leave out names that start with a dot.
            path = Path("repository", *(part.lstrip(".") for part in source.relative_to(self._root).parts))
        return path.with_name(f"{path.name}.md") if source.suffix in LANGUAGES else path

    def _markdown(self, source: Path) -> str:
        if source.suffix == ".md":
            return source.read_text("utf-8")
        if source.is_dir():
            names = sorted(each.name for each in source.iterdir() if not each.name.startswith((".", "__pycache__")))
            # Links from a folder of ftray itself would bring hundreds of modules into the site.
            is_example = source.is_relative_to(self._index.parent)
            body = "\n".join(f"- [`{name}`]({source.name}/{name})" if is_example else f"- `{name}`" for name in names)
        else:
            body = f"```{LANGUAGES[source.suffix]}\n{source.read_text('utf-8').rstrip()}\n```"
        where = f"This is `{source.relative_to(self._root)}` in the repository."
        return f"---\nsearch:\n  exclude: true\n---\n# `{source.name}`\n\n{where}\n\n{body}\n"

    def _adapted(self, source: Path, text: str) -> str:
        def adapt(match: re.Match[str]) -> str:
            if match[1] is None:  # Python-Markdown would show the backslash that protects a bar in a table.
                return match[0].replace(r"\|", "|")
            linked = (source.parent / match[1]).resolve()
            if not linked.exists() or not linked.is_relative_to(self._root):
                raise SystemExit(f"{source.relative_to(self._root)} links to {match[1]}, which the repository lacks")
            if linked not in self._reached:
                self._reached.append(linked)
            return "](" + os.path.relpath(self._place(linked), self._place(source).parent)

        parts = FENCED.split(text)
        parts[::2] = [with_empty_lines(CODE_OR_LINK.sub(adapt, part)) for part in parts[::2]]
        return "\n".join(parts)  # A code block needs empty lines around it too.


def main() -> int:
    build = ROOT / "build" / "manual"
    shutil.rmtree(build, ignore_errors=True)
    sources = Sources(ROOT, build / "docs")
    sources.copy()
    shutil.copytree(HERE / "theme", build / "theme")
    if MERMAID.exists():
        shutil.copytree(MERMAID, build / "docs" / "mermaid", ignore=shutil.ignore_patterns("*.md"))
    else:
        print("Diagrams stay text, because npm has not installed Mermaid.", file=sys.stderr)
        for page in (build / "docs").rglob("*.md"):
            page.write_text(page.read_text("utf-8").replace("```mermaid", "```text"), encoding="utf-8")
    settings = (HERE / "site.yml").read_text("utf-8")
    (build / "mkdocs.yml").write_text(f"{settings}nav: {json.dumps(sources.navigation())}\n", encoding="utf-8")
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=build)


if __name__ == "__main__":
    sys.exit(main())
