"""What the manual and the source say of each other exists: the options of commands that are shown, and named pages."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from ftray.cli import main

ROOT = Path(__file__).resolve().parents[3]
SHELL_BLOCK = re.compile(r"^```(?:sh|console)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^(?:\w*\$ |exec |\w+=\S+ )*ftray (.*)$", re.MULTILINE)


def shown_commands(page: Path) -> Iterator[str]:
    for block in SHELL_BLOCK.findall(page.read_text("utf-8")):
        yield from COMMAND.findall(block.replace("\\\n", " "))


def unknown_words(line: str) -> list[str]:
    """The subcommand or the long options of an `ftray` command line that do not exist."""
    words = shlex.split(line.partition(" -- ")[0], comments=True)
    if words[0] == "run":  # The other words belong to the user's program.
        return []
    command: click.Command | None = main
    while isinstance(command, click.Group):
        name = words.pop(0)
        command = command.get_command(click.Context(command), name)
    if command is None:
        return [name]
    known = {option for parameter in command.params for option in [*parameter.opts, *parameter.secondary_opts]}
    return [word for word in words if word.startswith("--") and word.partition("=")[0] not in known]


def test_shown_commands_and_their_options_exist() -> None:
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.name != "cli.md"]
    shown = [(page, line) for page in pages for line in shown_commands(page)]
    assert len(shown) > 50
    assert [(page, line) for page, line in shown if unknown_words(line)] == []


def test_unknown_commands_and_options_are_seen() -> None:
    assert unknown_words("job send") == ["send"]
    assert unknown_words("job submit --no-wait --restarts 3 -- python train.py --epochs 3") == ["--restarts"]


def test_the_pages_that_the_source_names_exist() -> None:
    missing = []
    for path in [*ROOT.glob("ftray/**/*.py"), *ROOT.glob("deploy/systemd/*")]:
        named = re.findall(r"docs/[\w/-]+\.md", path.read_text("utf-8"))
        missing += [(path, page) for page in named if not (ROOT / page).exists()]
    assert missing == []
