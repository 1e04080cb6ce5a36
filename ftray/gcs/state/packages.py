"""Runtime environment packages in the key-value table, deleted with the last job that uses them.

Role: pure. In the namespace `PACKAGES`, a manifest is stored under the package's digest, and its chunks under the
digest and a number. A job first registers in `PACKAGE_USERS`: one entry for the job, so that ending a job without
packages costs nothing, and one for job and digest. Only then does it check whether the package exists, so a package
that it finds stays.

Rule: a job keeps its packages until its last detached actor is dead (`job_keys.py`), for restarts on other nodes. A
chunk that an ended job's worker still uploads has no user, and is deleted when the next job ends.
"""

from __future__ import annotations

from ftray.gcs.state.namespaces import PACKAGE_USERS, PACKAGES
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import Table, kv_key

DIGEST_BYTES = 16


def job_over(store: Store, job_id: bytes) -> None:
    """Deletes the packages that no other job uses."""
    mark = kv_key(PACKAGE_USERS, job_id)
    if mark not in store.kv:
        return
    users = kv_key(PACKAGE_USERS, b"")
    packages = kv_key(PACKAGES, b"")
    others: set[bytes] = set()
    parts: list[tuple[bytes, bytes]] = []
    to_delete = []
    for key in store.kv:
        if key.startswith(mark):
            to_delete.append(key)
        elif key.startswith(users):
            others.add(key[-DIGEST_BYTES:])
        elif key.startswith(packages):
            parts.append((key[len(packages) : len(packages) + DIGEST_BYTES], key))
    to_delete += [key for digest, key in parts if digest not in others]
    for key in sorted(to_delete):
        store.delete(Table.KV, key)
