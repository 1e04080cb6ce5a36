"""Says which of a node's copies are not on a stable node although they should be, for `ftray status`.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

from ftray.features.durable.node.replica import StateReplica
from ftray.features.succession.logic.replication import Replication
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects.replicas import Replicas


def exposed_copies(
    info: NodeInfo, peers: PeerNodes, replicas: Replicas, state_replica: StateReplica, records: Replication
) -> list[str]:
    """A line for each kind."""
    stable = peers.domains.stable
    if not peers.started:
        return []
    is_reachable = info.node_id in stable or any(map(peers.reachable, stable))
    cause = "" if is_reachable else "no stable node is reachable"
    objects, refusal = replicas.exposed()
    is_exposed = bool(cause) and peers.domains.is_exposed((info.node_id,))
    states = [why or cause for why in state_replica.exposure() if why or is_exposed]
    records_cause = cause or ("a stable node has too little memory for them" if records.full else "")
    kinds = [
        (objects, "objects", cause or refusal),
        (len(states), "states of durable actors", states[0] if states else ""),
        (len(records.own) if records.is_exposed and records_cause else 0, "records of owners", records_cause),
    ]
    return [
        f"{kind} with no copy on a stable node: {count:,}" + (f" ({why})" if why else "")
        for count, kind, why in kinds
        if count
    ]
