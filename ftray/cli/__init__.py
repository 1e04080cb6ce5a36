"""The ftray command line: `ftray start`, `stop`, `drain`, `status`, `list`, `memory`, `stack`, `timeline` and others.

Role: shell. Each command is a module that is imported on use, so `ftray --help` loads only click. All commands share
the exit codes and `--json`, which prints exactly one JSON object, also for errors.

Rejected: discovering commands through entry points (slow, and `--help` would depend on the installed packages).
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any

import click

from ftray import VERSION
from ftray.base.portability.platforms import IS_LINUX

EXIT_CODES = """\b
Exit codes:
  0  success
  1  failure; the message gives the cause and a remedy
  2  usage error
  3  no cluster was found
"""

COMMANDS: dict[str, tuple[str, str]] = {
    "run": ("ftray.cli.run", "Run a Python program in which `import ray` gives ftray."),
    "start": ("ftray.cli.start", "Start a node on this machine: the head of a new cluster, or one that joins."),
    "stop": ("ftray.cli.stop", "Stop the nodes that were started on this machine."),
    "up": ("ftray.cli.up", "Start a cluster from a file: on your machines by SSH, or with an autoscaler."),
    "down": ("ftray.cli.down", "Remove the machines and heads of a cluster that `ftray up` started."),
    "drain": ("ftray.cli.drain", "Move a node's work and objects to other nodes, then stop it."),
    "status": ("ftray.cli.status", "Show the nodes, resources, jobs and actors of the cluster."),
    "dashboard": ("ftray.cli.dashboard", "Print the dashboard's URL and a login link."),
    "heads": ("ftray.cli.heads", "Show or change the heads of a cluster; back up or restore their state."),
    "token": ("ftray.cli.token", "Show the token or the viewer token, or replace them while the cluster runs."),
    "certs": ("ftray.cli.certs", "Create, renew or show the certificates for TLS."),
    "job": ("ftray.cli.job", "Submit a program to a cluster, and follow, stop or delete it."),
    "checkpoints": ("ftray.cli.checkpoints", "List, prune or delete the stored results of resumable jobs."),
    "slurm": ("ftray.cli.slurm", "Run a program on the nodes of a Slurm allocation."),
    "list": ("ftray.cli.listing", "List tasks, actors, jobs, workers, nodes or objects."),
    "get": ("ftray.cli.get", "Show all details of one task, actor, job, node or object."),
    "summary": ("ftray.cli.summary", "Count tasks, actors or objects by name and state."),
    "history": ("ftray.cli.history", "Show faults, what they cost, how they were recovered, and how jobs ended."),
    "cancel": ("ftray.cli.cancel", "Cancel a task."),
    "kill-actor": ("ftray.cli.kill_actor", "Kill an actor."),
    "restart-actor": ("ftray.cli.restart_actor", "Restart a durable actor with its state, and the same or new code."),
    "export-actor": ("ftray.cli.export_actor", "Write the state of a durable actor to a file."),
    "kill-node": ("ftray.cli.kill_node", "Declare a node dead, without waiting for its timeout."),
    "memory": ("ftray.cli.memory", "Show objects in memory and on disk, and their holders."),
    "usage": ("ftray.cli.usage", "Show the CPU and memory of processes, actors and functions."),
    "stack": ("ftray.cli.stack", "Show the stacks of a task, actor or job, or of all drivers and workers."),
    "profile": ("ftray.cli.profile", "Sample a running task, actor or job, and draw its flame graph."),
    "debug": ("ftray.cli.debug", "Attach to a task that waits at a breakpoint."),
    "timeline": ("ftray.cli.timeline", "Write a task timeline for Perfetto."),
    "logs": ("ftray.cli.logs", "Show the logs of a cluster's nodes and workers."),
    "sim": ("ftray.cli.sim", "Test your program on a simulated cluster under faults."),
    "chaos": ("ftray.cli.chaos", "Inject faults into a real cluster, and check the programs' results."),
    "check": ("ftray.cli.check", "Check whether a recorded history is linearizable."),
    "microbenchmark": ("ftray.cli.microbenchmark", "Measure tasks, actors and objects on this machine."),
}
"""Name -> (module, summary for the command list). The module defines `command`."""
LINUX_COMMANDS = ("start", "stop", "up", "down", "checkpoints", "slurm", "debug", "sim", "chaos", "microbenchmark")
"""The commands that run nodes on this machine, or work on their processes and files."""


def _needs_linux(name: str) -> click.Command:
    """Stands in for a command whose module may not even be importable on this system."""

    @click.command(name, help=f"{COMMANDS[name][1]} It needs Linux.", context_settings={"ignore_unknown_options": True})
    @click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
    def command(arguments: tuple[str, ...]) -> None:
        from ftray.cli.output import Failure, fail

        remedy = "run it on a Linux machine, in a Linux container or in WSL"
        fail("--json" in arguments, Failure(f"`ftray {name}` needs Linux", remedy))

    return command


class _Commands(click.Group):
    """Imports a command's module on use. Listing the commands imports none."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        if cmd_name in LINUX_COMMANDS and not IS_LINUX:
            return _needs_linux(cmd_name)
        command = import_module(COMMANDS[cmd_name][0]).command
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in COMMANDS and not args[0].startswith("-") and not ctx.resilient_parsing:
            from ftray.exceptions import did_you_mean

            ctx.fail(f"No such command {args[0]!r}{did_you_mean(args[0], COMMANDS, '.')}")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        has_separator = "--" in ctx.args
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            parameters = error.ctx.command.params if error.ctx is not None else ()
            takes_program = any(x.type is click.UNPROCESSED or "-- ARGS" in (x.metavar or "") for x in parameters)
            if has_separator or not takes_program:
                raise
            hint = "If it is an option of your program, put `--` before the program or its arguments."
            raise click.UsageError(f"{error.format_message()}\n{hint}", error.ctx) from None

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> Any:
        """Runs the command like click's `main`, except that with `--json` a usage error is a JSON object too."""
        words = sys.argv[1:] if args is None else list(args)
        options = words[: words.index("--")] if "--" in words else words  # The rest is a job's entrypoint.
        if "--json" not in options or words[0] == "run" or not extra.get("standalone_mode", True):
            return super().main(words, *rest, **extra)
        extra["standalone_mode"] = False
        try:
            answer = super().main(words, *rest, **extra)
        except click.ClickException as error:
            wrong = error.format_message()
            click.echo(json.dumps({"ok": False, "error": wrong, "remedy": "see --help of the command"}))
            sys.exit(error.exit_code)
        except click.Abort:
            sys.exit(130)
        except BrokenPipeError:  # the reader closed the pipe; discard the remaining output
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(1)
        sys.exit(answer if isinstance(answer, int) else 0)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in COMMANDS.items()])


@click.group(
    cls=_Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}, epilog=EXIT_CODES
)
@click.version_option(VERSION, message="ftray %(version)s")
def main() -> None:
    """ftray runs Python functions and classes on many processes and machines, and keeps them running when some die.

    \b
    A program needs none of these commands: ftray.init() starts a local node and stops it at exit.
    The commands are for clusters that outlive a program or span machines:

    \b
      ftray start --head                      # on the first machine
      ftray start --address HOST:6380         # on each other one, with FTRAY_TOKEN set
      python program.py                       # calls ftray.init(address="auto")
      ftray status
      ftray stop                              # on each machine
    """
    from ftray.base.wire.text import colours_wanted

    click.get_current_context().color = colours_wanted(os.environ)
