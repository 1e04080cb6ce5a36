"""The query `object_copies`: which of some objects this node has, and which nodes fetched them from it.

Role: shell. Following those nodes finds every copy of an object without asking the whole cluster.
"""

from __future__ import annotations

from ftray.base.wire.node_queries import GetObjectCopies
from ftray.raylet.base.query_server import Query
from ftray.raylet.objects.pull_manager import PullManager
from ftray.store.table import ObjectTable


def on_object_copies(table: ObjectTable, pulls: PullManager, query: Query[GetObjectCopies]) -> None:
    object_ids = query.arguments.object_ids
    rows = [(x in table, table.is_spilled(x), sorted(map(bytes.hex, pulls.requesters_of(x)))) for x in object_ids]
    query.reply({"copies": rows})
