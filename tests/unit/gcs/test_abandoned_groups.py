"""The placement groups of an actor's earlier incarnations are removed when it restarts."""

from __future__ import annotations

import pytest
from support.gcs.gcs_states import DRIVER, JOB, N1, N2, A, B, Gcs, ident

from ftray.base.ids import actor_group_id
from ftray.gcs.state import commands as c
from ftray.gcs.state.abandoned_groups import AbandonedGroups
from ftray.gcs.state.tables import Change, Table

CAUSE = c.DeathCauseRecord(reason="killed")


def create(gcs, group_id, owner=DRIVER):
    assert gcs.do(c.CreateGroup(group_id, JOB, owner, N1, [{"CPU": 1.0}], detached=owner is None)).ok
    return Change(0, Table.PLACEMENT_GROUPS, group_id, gcs.state.group(group_id))


def removed(manager):
    return [effect.command.group_id for effect in manager.plan()]


@pytest.mark.parametrize("new_leader", [False, True])
@pytest.mark.parametrize("in_constructor", [False, True])
def test_only_groups_of_earlier_incarnations_are_removed(new_leader, in_constructor):
    gcs = Gcs()
    gcs.register(A, max_restarts=1)
    gcs.register(B)
    if in_constructor:
        assert gcs.do(c.ActorPlacing(A, 0, N2)).ok
    else:
        gcs.alive(A)
    old = actor_group_id(b"old...", A, 0)
    for group_id in (old, actor_group_id(b"other.", B, 0), ident("the driver's")):
        create(gcs, group_id)
    create(gcs, actor_group_id(b"detach", A, 0), owner=None)
    manager = AbandonedGroups(gcs.state)
    assert removed(manager) == []

    assert gcs.do(c.ActorDied(A, 0, CAUSE, True)).ok
    late = actor_group_id(b"late..", A, 0)
    new = actor_group_id(b"new...", A, 1)
    changes = [Change(0, Table.ACTORS, A, gcs.actor(A)), create(gcs, late), create(gcs, new)]
    if new_leader:
        manager = AbandonedGroups(gcs.state)
    else:
        manager.on_changes(changes)
    assert removed(manager) == [old, late]
    assert removed(manager) == []


def test_groups_of_an_actor_that_is_not_restarted_stay_until_the_job_ends():
    gcs = Gcs()
    gcs.register(A)
    gcs.alive(A)
    create(gcs, actor_group_id(b"kept..", A, 0))
    manager = AbandonedGroups(gcs.state)
    assert gcs.do(c.ActorDied(A, 0, CAUSE, True)).ok
    manager.on_changes([Change(0, Table.ACTORS, A, gcs.actor(A))])
    assert removed(manager) == []
