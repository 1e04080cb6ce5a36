"""The page of commands, from their help texts and options.

`commands.md` beside this file has the page's introduction, and under each command's heading the details that would make
its `--help` too long.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import click
from manual import markup

from ftray.chaos.demo.command import main as demo
from ftray.cli import main

COMMON = ("--address", "--session-root", "--tls-dir", "--json")
"""These are described once, as `ftray status` has them. A command that describes one differently lists its own."""


def commands(path: str = "ftray", group: click.Group = main) -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from commands(f"{path} {name}", command)


def _options(command: click.Command) -> list[tuple[str, str]]:
    context = click.Context(command)
    records = [each.get_help_record(context) for each in command.params if isinstance(each, click.Option)]
    return [(flags.removesuffix(" RANGE"), text) for flags, text in filter(None, records)]


def _option_table(options: list[tuple[str, str]]) -> str:
    def meaning(text: str) -> str:
        text = re.sub(r"([\d.]+)<=x<=([\d.]+)", r"from \1 to \2", text).replace("x>=", "at least ")
        return markup.inline(re.sub(r"\[([^\]]*)\]$", r"(\1)", text.replace("]  [", "; ")))

    return markup.table(("option", "meaning"), [(f"`{flags}`", meaning(text)) for flags, text in options])


def _help(text: str) -> Iterator[str]:
    """Click keeps the lines of a paragraph that starts with a backspace character."""
    for block in inspect.cleandoc(text).strip("\n").split("\n\n"):
        lines = block.removeprefix("\b\n")
        title, _, rest = lines.partition("\n")
        if lines == block:
            yield markup.inline(block)
        elif title.endswith(":"):
            yield from (title, markup.fenced(rest, "sh" if title == "Examples:" else "text"))
        else:
            yield markup.fenced(lines, "text")


def _section(path: str, command: click.Command, details: str, common: list[tuple[str, str]]) -> Iterator[str]:
    is_subcommand = path.startswith("ftray") and path.count(" ") > 1
    yield f"{'###' if is_subcommand else '##'} `{path}`"
    yield markup.fenced(" ".join([path, *command.collect_usage_pieces(click.Context(command))]), "text")
    yield from _help(command.help or "")
    yield from _help(command.epilog or "")
    options = _options(command)
    if own := [each for each in options if each not in common]:
        yield _option_table(own)
    if shared := [f"`{each[0].split()[0]}`" for each in options if each in common]:
        yield f"[Common options](#common-options): {', '.join(shared)}."
    yield details.strip()


def page() -> str:
    found = {**dict(commands()), "python -m ftray.demo": demo}
    introduction, *parts = re.split(r"(?m)^## `(.*)`\n", Path(__file__).with_name("commands.md").read_text("utf-8"))
    details = dict(zip(parts[::2], parts[1::2]))
    if unknown := details.keys() - found.keys():
        raise SystemExit(f"commands.md describes commands that do not exist: {sorted(unknown)}")
    common = [each for each in _options(found["ftray status"]) if each[0].split()[0] in COMMON]
    blocks = [introduction.strip(), "## Common options", _option_table(common)]
    for path, command in found.items():
        blocks += _section(path, command, details.get(path, ""), common)
    return markup.document("Command line", "the commands' help and .ci/manual/commands.md", blocks)
