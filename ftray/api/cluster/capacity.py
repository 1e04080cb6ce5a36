"""The number of CPUs from which executors and pools take their default size."""

from __future__ import annotations

from ftray.api.context import nodes
from ftray.api.entry import running_core
from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.gcs.state.namespaces import AUTOSCALER, AUTOSCALER_SPEC_KEY
from ftray.owner.shell.gcs_queries import ask_gcs


def reachable_cpus() -> float:
    """The cluster's CPUs once the autoscaler, if there is one, has launched all it may for work that needs only
    CPUs."""
    # As in `autoscaler/records.py`, which few need.
    core = running_core()
    stored = ask_gcs(core, "counting the cluster's CPUs", core.gcs.read_kv, AUTOSCALER, AUTOSCALER_SPEC_KEY)
    cpus = [(node["Resources"].get("CPU", 0.0), LAUNCH_LABEL in node["Labels"]) for node in nodes() if node["Alive"]]
    present: float = sum(count for count, _ in cpus)
    if stored is None:
        return present
    from ftray.autoscaler.planner import cpus_max
    from ftray.autoscaler.records import StoredSpec, decode

    found = decode(stored, StoredSpec)
    fixed: float = sum(count for count, launched in cpus if not launched)
    return present if found.stopped else max(present, fixed + cpus_max(found.spec))
