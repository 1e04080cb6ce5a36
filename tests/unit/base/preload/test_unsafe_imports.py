"""An import that ends library servers is not tried again for each actor that has variables of its own."""

from __future__ import annotations

import pytest

from ftray.base.preload.planner import UNSAFE_TRIES, Planner, Profile, Work

IDLE_MS = 60_000
TRAINER = Work(b"job", "Trainer", is_actor=True)


def of_rank(rank: int) -> Profile:
    return Profile("", ("/site-packages",), f"RANK={rank}".encode())


@pytest.fixture
def planner() -> Planner:
    """A planner whose first servers have ended when they imported torch."""
    planner = Planner(servers_max=4, idle_ms=IDLE_MS)
    planner.learn(TRAINER.job_id, TRAINER.code, ["torch"])
    for rank in range(UNSAFE_TRIES):
        server_id = planner.server_for(of_rank(rank), TRAINER, 0)
        assert server_id
        planner.on_gone(server_id, "torch", False, 0)
    planner.effects.clear()
    return planner


def test_further_ranks_neither_wait_for_a_server_nor_start_one(planner: Planner) -> None:
    planner.expire([], IDLE_MS - 1)
    assert not planner.would_serve(of_rank(9), TRAINER, IDLE_MS - 1)
    planner.on_importer_gone(of_rank(9), TRAINER, IDLE_MS - 1)
    assert planner.effects == []


def test_other_packages_or_a_named_module_get_their_own_try(planner: Planner) -> None:
    assert planner.would_serve(of_rank(9)._replace(paths=("/other/site-packages",)), TRAINER, 0)
    assert planner.would_serve(of_rank(9)._replace(named=("torch",)), TRAINER, 0)


def test_an_idle_node_tries_again(planner: Planner) -> None:
    planner.expire([], IDLE_MS)
    assert planner.would_serve(of_rank(9), TRAINER, IDLE_MS)
