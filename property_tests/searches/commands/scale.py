"""`python -m property_tests.searches scale`: how traffic grows with the size of a cluster.

Role: shell around `property_tests/searches/cluster/scale.py`.

Rules: progress goes to standard error; with `--json` one object is printed, and nothing else.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import click

from ftray.cli.options import json_option

if TYPE_CHECKING:
    from property_tests.searches.cluster.scale import Scale

NODES_MIN = 2
NODES_MAX = 2_000
TYPES_SHOWN = 8
JOBS = ("tasks", "nested", "actors", "group", "loss")
_TITLES = {
    "join": ("All nodes join", "node"),
    "join_one": ("One more node joins", "node"),
    "idle": ("Idle", "node and second"),
    "tasks": ("Tasks of one driver", "task"),
    "nested": ("Tasks of one owner per five nodes", "task"),
    "actors": ("One actor per node", "actor"),
    "group": ("A placement group with one bundle per node", "bundle"),
    "loss": ("A tenth of the nodes lose power during a job", "task"),
}

Row = tuple[str, Callable[["Scale"], float]]


def _sizes(ctx: click.Context, param: click.Parameter, value: str) -> list[int]:
    try:
        sizes = sorted({int(each) for each in value.split(",")})
    except ValueError:
        raise click.BadParameter(f"{value!r} is not a list of cluster sizes, such as 10,100,1000") from None
    if sizes[0] < NODES_MIN or sizes[-1] > NODES_MAX:
        raise click.BadParameter(f"each size must be from {NODES_MIN} to {NODES_MAX}, without a thousands separator")
    return sizes


@click.command("scale")
@click.option(
    "--nodes",
    "sizes",
    default="10,100,1000",
    show_default=True,
    callback=_sizes,
    metavar="SIZES",
    help="The cluster sizes to compare.",
)
@click.option("--job", "jobs", type=click.Choice(JOBS), multiple=True, help="Run only this job; repeatable.  [all]")
@click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True, help="Random seed.")
@click.option("--types", "with_types", is_flag=True, help="Also show the most frequent message types of each phase.")
@json_option
def scale(sizes: list[int], jobs: tuple[str, ...], seed: int, with_types: bool, as_json: bool) -> None:
    """Count messages, bytes and connections in simulated clusters of several sizes.

    At each size the nodes join, idle, run four jobs, and lose a tenth of their number during a fifth. A hundred nodes
    take about a minute; a thousand take a quarter of an hour and 2 GB of memory, or a few minutes with --job tasks.

    \b
    Examples:
      python -m property_tests.searches scale
      python -m property_tests.searches scale --job tasks
      python -m property_tests.searches scale --nodes 10,30 --types

    \b
    Exit codes:
      0  all jobs ended correctly, and messages per task at most doubled from the smallest size to the largest
      1  otherwise
      2  usage error
    """
    from property_tests.searches.cluster.scale import GROWTH_MAX, growth, measure

    results: list[Scale] = []
    problems = []
    for size in sizes:
        report = measure(size, seed, jobs or JOBS)
        if not report.ok:
            problems.append(f"with {size} nodes, {report.kind} failure: {report.message}")
            break
        results.append(report.value)
        if not as_json:
            memory_mb = report.value.peak_memory_bytes / 1e6
            click.echo(f"{size:,} nodes: {report.cpu_s:.0f} s of CPU time, {memory_mb:,.0f} MB", err=True)
    compared = [name for name in ("tasks", "nested") if results and name in results[0].phases]
    ratios = {name: growth(results[0], results[-1], name) for name in compared}
    problems += [
        f"{_TITLES[name][0]}: messages per task grow {ratio:.2f} times, more than {GROWTH_MAX:g}"
        for name, ratio in ratios.items()
        if ratio > GROWTH_MAX
    ]
    if as_json:
        found = [dataclasses.asdict(each) for each in results]
        click.echo(json.dumps({"ok": not problems, "problems": problems, "growth": ratios, "sizes": found}))
    else:
        click.echo("\n".join([*(_lines(results, with_types) if results else ()), *problems]))
    sys.exit(1 if problems else 0)


def _lines(results: Sequence[Scale], with_types: bool) -> Iterator[str]:
    yield f"{'Nodes':<52}" + "".join(f"{each.nodes:>12,}" for each in results)
    for name in results[0].phases:
        title, unit = _TITLES[name]
        yield title
        for label, value in (*_rows(name, unit), *(_type_rows(name, results[-1]) if with_types else ())):
            yield f"  {label:<50}" + "".join(f"{_number(value(each)):>12}" for each in results)


def _rows(name: str, unit: str) -> Iterator[Row]:
    if name == "join_one":
        yield "messages, without the periodic types", _join_messages
    else:
        yield f"messages per {unit}", lambda x: x.phases[name].per_unit.messages
        yield f"bytes per {unit}", lambda x: x.phases[name].per_unit.size_bytes
    if name not in ("join", "join_one", "idle", "loss"):
        yield f"messages per {unit}, net of idle traffic", lambda x: x.phases[name].net_per_unit.messages
        yield f"bytes per {unit}, net of idle traffic", lambda x: x.phases[name].net_per_unit.size_bytes
    if name == "loss":
        yield "seconds from the loss to the job's end", lambda x: x.phases[name].seconds
        yield "seconds until they are declared dead", lambda x: x.declared_dead_s
    elif name != "idle":
        yield "seconds", lambda x: x.phases[name].seconds
    if name in ("tasks", "nested", "actors"):
        yield "nodes used", lambda x: x.nodes_used[name]
    if not name.startswith("join"):
        yield "leader's messages per second", lambda x: x.phases[name].leader_per_s.messages
        yield "leader's bytes per second", lambda x: x.phases[name].leader_per_s.size_bytes
        yield "connections per node afterwards, mean", lambda x: x.phases[name].connections_mean
        yield "connections per node afterwards, most", lambda x: x.phases[name].connections_max
        yield "leader's connections afterwards", lambda x: x.phases[name].leader_connections


def _join_messages(result: Scale) -> float:
    """Subtracting idle traffic would not do: in a large cluster it varies by more than one join costs."""
    periodic = result.phases["idle"].by_type
    return sum(count for kind, count in result.phases["join_one"].by_type.items() if kind not in periodic)


def _type_rows(name: str, largest: Scale) -> Iterator[Row]:
    def row(kind: str) -> Row:
        return f"  {kind}", lambda x: x.phases[name].by_type.get(kind, 0.0)

    return map(row, list(largest.phases[name].by_type)[:TYPES_SHOWN])


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 or isinstance(value, int) else f"{value:.2f}"
