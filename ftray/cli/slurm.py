"""`ftray slurm run`: runs a program on a cluster made of the nodes of a Slurm allocation.

Role: shell. It turns the options and the allocation into a plan for `ftray/operations/slurm/cluster.py`.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from typing import Any

import click

from ftray.cli.options import Amount, ByteSize, Folder, JsonObject, no_tls_option, tls_dir_option
from ftray.cli.output import Failure, answer_or_exit, to_json
from ftray.operations.slurm import allocation
from ftray.operations.slurm.agent import Plan
from ftray.operations.slurm.cluster import AllocationCluster
from ftray.operations.slurm.commands import call

TIMEOUT_S = 300
NO_PROGRAM = 127


@click.group("slurm")
def command() -> None:
    """Run a program on the nodes of a Slurm allocation.

    \b
    Examples:
      sbatch --nodes=4 --exclusive --no-kill --wrap 'ftray slurm run -- python train.py'
      salloc --nodes=2 --cpus-per-task=8 ftray slurm run --interface ib0 -- python train.py --epochs 3

    \b
    Exit codes:
      the program's, or 128 plus the signal that ended it
      1    the cluster did not start; the message gives the cause and a remedy
      2    usage error
      127  the program was not found
    """


@command.command(
    "run",
    epilog="`ftray slurm --help` has examples and the exit codes.",
    context_settings={"allow_interspersed_args": False},
)
@click.argument("program", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--heads", type=click.IntRange(min=1), help="Number of heads.  [default: 3, or 1 with fewer nodes]")
@click.option(
    "--timeout",
    type=click.IntRange(1, 86_400),
    default=TIMEOUT_S,
    metavar="SECONDS",
    help=f"How long the nodes may take to join.  [default: {TIMEOUT_S}]",
)
@click.option("--interface", metavar="NAME", help="Network to use, such as ib0.  [default: that of the host names]")
@click.option(
    "--temp-dir",
    metavar="DIRECTORY",
    help="A short path on each node's own disk, for sessions and spilled objects. Each node expands $VARIABLES.  "
    "[default: /tmp/ftray-UID]",
)
@click.option("--log-dir", type=Folder(), help="Keep each node's logs in DIRECTORY/JOB/NODE.")
@tls_dir_option
@no_tls_option
@click.option("--num-cpus", type=Amount(), help="CPUs of each node.  [default: those allocated]")
@click.option("--num-gpus", type=Amount(), help="GPUs of each node.  [default: those allocated]")
@click.option("--memory", type=ByteSize(), help="Each node's memory for tasks.  [default: 60% of that allocated]")
@click.option(
    "--object-store-memory",
    type=ByteSize(),
    help="The size of each node's object store.  [default: 30% of that allocated]",
)
@click.option("--resources", type=JsonObject(numbers=True), metavar="JSON", help="Custom resources of each node.")
@click.option("--labels", type=JsonObject(numbers=False), metavar="JSON", help="Labels of each node.")
@click.option(
    "--dashboard-host", metavar="HOST", help="Serve the dashboard on a free port of the heads; 0.0.0.0 opens it to all."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object; the program's output goes to stderr.")
def run(program: tuple[str, ...], as_json: bool, **options: Any) -> None:
    """Start a cluster on all nodes of this allocation, run PROGRAM, and stop the cluster.

    Run it once, without srun, in a script for sbatch or under salloc. PROGRAM runs on this machine, where ftray.init()
    connects to the cluster. It gets this command's signals. Submit the job with --no-kill, so that Slurm keeps it when
    a machine fails.
    """
    answer = answer_or_exit(as_json, lambda: _run(program, as_json, options))
    code = answer["exit_code"]
    if as_json:
        click.echo(json.dumps(to_json(Failure(f"the program's exit code is {code}") if code else {}) | answer))
    sys.exit(code)


def _run(program: tuple[str, ...], as_json: bool, options: dict[str, Any]) -> dict[str, Any]:
    job = allocation.job_id(os.environ)
    if shutil.which(program[0]) is None:
        remedy = "check its path, or name its interpreter: ftray slurm run -- python program.py"
        raise Failure(f"{program[0]!r} is not an executable program", remedy, NO_PROGRAM)
    details = call(allocation.details_command(job), {**os.environ, **allocation.EPOCH_TIMES})
    shares = allocation.shares_of(job, details)
    labels = allocation.end_labels(allocation.end_of_job(job, details)) | (options["labels"] or {})
    cluster = AllocationCluster(
        plan_of(job, shares, options | {"labels": labels}),
        {name: value for name, value in os.environ.items() if name != "FTRAY_ADDRESS"},
        lambda text: click.echo(f"ftray: {text}", err=True),
    )
    output = sys.stderr.fileno() if as_json else None
    return {"exit_code": cluster.run(allocation.srun_commands(job, shares), program, options["timeout"], output)}


def plan_of(job: str, shares: list[allocation.Share], options: dict[str, Any]) -> Plan:
    """Raises AllocationError."""
    heads = allocation.heads_among([share.node for share in shares], options["heads"])
    chosen = [f"--wait={options['timeout']}"]
    for name in ("num_cpus", "num_gpus", "memory", "object_store_memory", "resources"):
        if options[name] is not None:
            chosen.append(f"--{name.replace('_', '-')}={json.dumps(options[name])}")
    host = options["dashboard_host"]
    of_heads = [f"--dashboard-host={host}", "--dashboard-port=0"] if host else []
    of_heads.append(f"--include-dashboard={bool(host)}")
    return Plan(
        heads=heads,
        options={
            share.node: [
                f"--num-gpus={sum(count for _, count in share.gpus)}",
                *allocation.memory_options(share.memory_bytes),
                *chosen,  # The later of two equal options counts.
                *(of_heads if share.node in heads else ()),
            ]
            for share in shares
        },
        labels=options["labels"] or {},
        interface=options["interface"],
        temp_dir=options["temp_dir"],
        log_dir=os.path.join(options["log_dir"], job) if options["log_dir"] else None,
    )
