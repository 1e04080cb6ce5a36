"""`prefetch`: copies objects to nodes before they are needed there.

Role: shell on the public API; `owner/shell/objects/prefetching.py` does the work.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from typing import Any

from ftray.api.context import nodes as all_nodes
from ftray.api.entry import get_core
from ftray.api.objects import check_refs
from ftray.base.ids import without_addresses
from ftray.base.wire.threads import start_thread
from ftray.features.core import Core
from ftray.owner.shell.objects.prefetching import Prefetch
from ftray.owner.shell.objects.refs import ObjectRef


def prefetch(refs: ObjectRef[Any] | Sequence[ObjectRef[Any]], nodes: Iterable[str] | None = None) -> Future[None]:
    """Copies objects in advance to the nodes with these ids. The default is all live nodes that can run tasks, which
    excludes, for example, heads without CPUs.

    Returns immediately. The future completes once each node has received each object, so that readers there find it in
    shared memory. Pending objects are copied when their tasks finish. The future raises a failed task's error, or the
    reason why an object is lost or could not be copied. It does not wait for a node that dies. You need not wait for
    the future or keep it.

    A node may evict a prefetched copy when it needs space. Objects that a process is waiting for are fetched first.
    Inline values (up to 100 KB) need no prefetching.

    Raises TypeError for a non-reference or if `nodes` are not ids, ValueError for an unknown node.
    """
    given = [refs] if isinstance(refs, ObjectRef) else refs
    core = get_core(given)
    checked = check_refs(given, "util.prefetch")
    wanted = _node_ids(nodes)
    if not core.is_client:
        return _begin(core, checked, wanted)
    future: Future[None] = Future()
    future.set_running_or_notify_cancel()

    def wait_for_proxy() -> None:
        try:
            future.set_result(core.on_cluster(_prefetch_and_wait, core, checked, wanted))
        except Exception as error:
            future.set_exception(error)

    start_thread("ftray-prefetch", wait_for_proxy)
    return future


def _begin(core: Core, refs: list[ObjectRef[Any]], node_ids: list[bytes]) -> Future[None]:
    begun = Prefetch(core.objects, core.raylet, refs, node_ids)
    begun.begin()
    return begun.future


def _prefetch_and_wait(core: Core, refs: list[ObjectRef[Any]], node_ids: list[bytes]) -> None:
    _begin(core, refs, node_ids).result()


def _node_ids(given: Any) -> list[bytes]:
    """Resolves the `nodes` argument to node ids. Raises TypeError or ValueError."""
    living = {
        node["NodeID"]: without_addresses(node["Resources"], node["NodeManagerAddress"])
        for node in all_nodes()
        if node["Alive"]
    }
    if given is None:
        return [bytes.fromhex(node_id) for node_id, offers in living.items() if offers.keys() - {"memory"}]
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise TypeError(f"nodes must be a list of node ids, as ftray.nodes() returns them, not {given!r:.80}")
    wanted = list(given)
    for node_id in wanted:
        if not isinstance(node_id, str):
            raise TypeError(f"a node id must be a string, as in ftray.nodes(), not {node_id!r:.80}")
        if node_id not in living:
            known = ", ".join([*living][:8]) + (", ..." if len(living) > 8 else "")
            raise ValueError(f"no live node has the id {node_id!r:.80}; the live nodes are {known}")
    return [bytes.fromhex(node_id) for node_id in dict.fromkeys(wanted)]
