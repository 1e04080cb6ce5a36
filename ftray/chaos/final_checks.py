"""The final checks that query the drivers and the cluster.

Role: shell. Checks that need only the record are in `judging.py`.
"""

from __future__ import annotations

from contextlib import suppress

from ftray.chaos import judging
from ftray.chaos.control import connect
from ftray.chaos.leaks import in_nodes, waited
from ftray.chaos.record import Check
from ftray.chaos.target import FaultContext
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import KillActor, RemoveGroup
from ftray.gcs.state.tables import ActorState, GroupState, Table

ANSWER_S = 60.0
LEFT_S = 10.0


def writes(context: FaultContext) -> Check:
    """Stops the writer and checks that the control service kept all acknowledged writes."""
    context.gcs_probe.stop()
    try:
        lost = context.gcs_probe.lost(ANSWER_S)
    except FtrayError as error:
        lost = f"the control service does not answer: {error}"
    good = f"all {context.gcs_probe.acknowledged:,} acknowledged writes were kept"
    return judging.checked("writes", good, "the control service has lost writes", [lost] if lost else [])


def remove_detached(context: FaultContext) -> None:
    """Removes the actors and placement groups that a program has detached on purpose, which are no leaks."""
    cluster = context.cluster
    # If the heads do not answer, the check `writes` reports it.
    with suppress(FtrayError), connect(cluster.endpoints, cluster.token, ANSWER_S, cluster.tls_dir) as connection:
        for actor in connection.read_all(Table.ACTORS).values():
            if actor.detached and actor.state is not ActorState.DEAD:
                connection.command(KillActor(actor.actor_id, True, "its job is over"))
        for group in connection.read_all(Table.PLACEMENT_GROUPS).values():
            if group.detached and group.state is not GroupState.REMOVED:
                connection.command(RemoveGroup(group.group_id))


def leaks(context: FaultContext, owns_nodes: bool) -> Check:
    """Looks for leaks while the drivers are connected and idle. `owns_nodes`: only the workload uses the nodes."""
    if not all(driver.is_idle and not driver.failed for driver in context.drivers):
        return Check("leaks", "undecided", "not checked: the workload did not finish")
    if not owns_nodes and all(driver.left is None for driver in context.drivers):
        return Check("leaks", "undecided", "not checked: the cluster is shared, and the program has exited")
    held = [f"driver {driver.number}: {line}" for driver in context.drivers for line in driver.left or ()]
    if owns_nodes:
        held += waited(lambda: in_nodes(context), LEFT_S)
    good = "no references, pins, leases, actors or objects remain" if owns_nodes else "nothing remains in the drivers"
    return judging.checked("leaks", good, "leaks were found", held)
