"""`ftray run`: Python, with `ray` meaning ftray.

Role: shell. The process becomes the interpreter, so arguments, signals, streams and the exit code are Python's own.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Sequence

import click

from ftray.compat import child_variables

ISOLATING = "IES"
"""Python's options that skip PYTHONPATH or `sitecustomize`, and so the alias."""


def check_python_options(words: Sequence[str]) -> None:
    """Raises UsageError if the words before the program would make Python run without the alias."""
    rest = iter(words)
    for word in rest:
        if not word.startswith("-") or word in ("-", "--"):
            return
        if word.startswith("--"):
            if word == "--check-hash-based-pycs":
                next(rest, None)
            continue
        for index, letter in enumerate(word[1:], 2):
            if letter in ISOLATING:
                raise click.UsageError(
                    f"Python's option -{letter} would stop `import ray` from giving ftray: leave it out"
                )
            if letter in "cm":
                return
            if letter in "WX":
                if index == len(word):
                    next(rest, None)
                break


def script_of(word: str) -> str:
    """A word that names no file may name a command of this Python's packages, such as `serve`."""
    installed = os.path.join(sysconfig.get_path("scripts"), word)
    return installed if os.sep not in word and not os.path.exists(word) and os.path.isfile(installed) else word


class _Verbatim(click.Command):
    """Leaves all words to Python, unless the first asks for help or for the check."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args[:1] in (["-h"], ["--help"]):
            return super().parse_args(ctx, args[:1])
        if args and args[0].partition("=")[0] == "--check":
            return super().parse_args(ctx, [*args[0].split("=", 1), *args[1:]])
        return super().parse_args(ctx, ["--", *args])


@click.command(
    cls=_Verbatim,
    options_metavar="[PYTHON OPTIONS]",
    epilog="Exit codes: the program's, or 2 for a usage error. With --check, 1 if a use of Ray would fail or a file "
    "could not be checked.",
)
@click.option(
    "--check",
    is_flag=True,
    help="Run nothing: read the files, notebooks and folders that follow, and list each use of Ray that would fail. "
    "It must come first.",
)
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="(SCRIPT | -m MODULE | -c CODE) [ARGS]...")
def command(words: tuple[str, ...], check: bool) -> None:
    """Run a Python program in which `import ray` gives ftray.

    It takes the same arguments as `python`. The alias also holds in the program's tasks and actors on all nodes, and in
    its child processes. It works with or without Ray installed, and changes no installation.

    \b
    Examples:
      ftray run train.py --epochs 3
      ftray run -m pytest tests/
      ftray run serve status                        # an installed command
      FTRAY_ADDRESS=HOST:6380 ftray run train.py    # on a running cluster
      ftray run --check .                           # what would fail in this project?
    """
    if check:
        from ftray.cli.run_check import check_paths

        sys.exit(check_paths(words))
    if not words:
        raise click.UsageError("name a script, or a module with -m")
    check_python_options(words)
    arguments = [sys.executable, script_of(words[0]), *words[1:]]
    variables = {**os.environ, **child_variables(os.environ)}
    if hasattr(os, "fork"):
        os.execve(sys.executable, arguments, variables)
    sys.exit(_run_as_child(arguments, variables))


def _run_as_child(arguments: list[str], variables: dict[str, str]) -> int:
    """Returns the program's exit code. On Windows, `execve` would return to the shell while the program runs."""
    import signal
    import subprocess

    with subprocess.Popen(arguments, env=variables) as program:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # The console sends Ctrl-C to the program too.
        return program.wait()
