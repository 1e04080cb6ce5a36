"""The kinds of program that the oracle draws, by their names on the command line.

Role: a table.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from property_tests.searches.scheduling import (
    backlog_programs,
    hidden_wait_programs,
    memory_programs,
    order_programs,
    sharing_programs,
)
from property_tests.searches.scheduling.program import Program

KINDS: dict[str, Callable[[Random], Program]] = {
    draw.__name__: draw
    for draw in (
        order_programs.graph,
        order_programs.many_tasks,
        order_programs.chains,
        order_programs.priorities,
        order_programs.lost_result,
        order_programs.retries,
        sharing_programs.group,
        sharing_programs.large_task,
        sharing_programs.large_actor,
        sharing_programs.jobs,
        sharing_programs.blocked_tasks,
        sharing_programs.held_gil,
        sharing_programs.suspended_driver,
        backlog_programs.own_amounts,
        backlog_programs.queued_groups,
        backlog_programs.groups_with_tasks,
        backlog_programs.groups_with_actors,
        backlog_programs.queued_actors,
        backlog_programs.submitting_actors,
        backlog_programs.async_actor_losses,
        memory_programs.large_input,
        memory_programs.large_heaps,
        memory_programs.long_reader,
        memory_programs.actors_in_turn,
        memory_programs.barrier,
        memory_programs.task_source,
        memory_programs.generator_source,
        memory_programs.actor_source,
        memory_programs.wait_loop,
        hidden_wait_programs.hidden_wait,
    )
}


def draw_program(kind: str, seed: int) -> Program:
    return KINDS[kind](Random(f"{seed}/{kind}"))
