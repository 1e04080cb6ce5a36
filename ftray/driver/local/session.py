"""Starts a local-mode session.

Role: wiring.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any

from ftray.base.config import config_from
from ftray.base.ids import address_resources
from ftray.base.serialization.codec import set_default_ref_loader
from ftray.base.wire.background import PlainLoop
from ftray.base.wire.text import shown
from ftray.driver.local.actors import LocalActors, LocalCanceller
from ftray.driver.local.calls import LocalSubmitter
from ftray.driver.local.core import LocalCore, LocalObjects
from ftray.driver.local.items import LocalStreams
from ftray.features import current_core
from ftray.gcs.state.commands import AddJob, RegisterNode
from ftray.owner.shell.owner import Parts
from ftray.owner.shell.runtime import fork_guard
from ftray.raylet.session.spec import NodeSpec, resources_of

NO_LIMIT = 1 << 62
PARTS = Parts(
    objects=LocalObjects, streams=LocalStreams, submitter=LocalSubmitter, actors=LocalActors, canceller=LocalCanceller
)


def begin(
    namespace: str,
    new_node: Mapping[str, Any],
    runtime_env: Mapping[str, Any] | None,
    system_config: Mapping[str, Any] | None,
) -> tuple[LocalCore, dict[str, Any]]:
    """Starts a local-mode session; returns its core and the session info. Raises ValueError for an invalid setting, and
    for `runtime_env` the errors of `packaging.pack_environment`."""
    core = LocalCore(config_from(os.environ, {**(system_config or {}), "inline_bytes_max": NO_LIMIT}), PARTS)
    core.runtime.namespace = namespace or os.urandom(16).hex()
    spec = NodeSpec(**{name: value for name, value in new_node.items() if name != "object_store_memory"})
    entrypoint = shown(" ".join(sys.argv))[:500]
    with core.runtime.lock:
        for command in (
            RegisterNode(
                core.runtime.node_id,
                "",
                {**address_resources("", head=True), **resources_of(spec)},
                spec.labels or {},
                1,
                shown(os.uname().nodename),
                os.getpid(),
            ),
            AddJob(
                core.runtime.job_id,
                core.runtime.worker_id,
                os.getpid(),
                core.runtime.node_id,
                entrypoint,
                core.runtime.namespace,
            ),
        ):
            core.gcs.command(command, lambda result: None)
    set_default_ref_loader(core.objects.ref_loader(None))
    current_core.set_core(core)
    fork_guard.install()
    core.runtime.start_loop(PlainLoop(core.runtime.reactor))
    if runtime_env:
        from ftray.driver.packaging import environment_of

        core.runtime.environment = environment_of(core, runtime_env)
    return core, {"node_id": core.runtime.node_id.hex(), "session_dir": "", "gcs_endpoints": [], "pid": os.getpid()}
