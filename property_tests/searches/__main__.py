"""`python -m property_tests.searches`: runs one of the searches."""

from __future__ import annotations

import click

from property_tests.searches.commands import autoscaling, heads, programs, scale, scheduling, week


@click.group(
    commands=[
        heads.command,
        programs.programs,
        scheduling.scheduling,
        autoscaling.autoscaling,
        scale.scale,
        week.week,
    ]
)
def command() -> None:
    """Test ftray in virtual time, under faults drawn from a seed."""


if __name__ == "__main__":
    command()
