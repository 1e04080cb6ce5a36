"""Validation of commands before they write: ids, names, amounts, owners.

Role: pure, reads the store. A failed check raises `Refusal`.
"""

from __future__ import annotations

import math

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import Code, JobRecord, JobState

ID_BYTES = 16
NAME_CHARS_MAX = 1_000
MESSAGE_CHARS_MAX = 3_000

Value = bytes | int | None


class Refusal(Exception):
    """The command changes nothing and is answered with this code and message."""

    def __init__(self, code: Code, message: str) -> None:
        if len(message) > MESSAGE_CHARS_MAX:  # it quotes an oversized id or name
            message = f"{message[: MESSAGE_CHARS_MAX - 3]}..."
        super().__init__(message)
        self.code = code
        self.message = message


def check_owner(store: Store, worker_id: bytes, node_id: bytes) -> None:
    check_id(worker_id, "owner_worker_id")
    failure = store.worker_failures.get(worker_id)
    if failure is not None:
        raise Refusal(Code.OWNER_DIED, f"worker {worker_id.hex()} has died{because(failure.cause)}")
    if not store.node_alive(node_id):
        where = f"node {node_id.hex()}, which is not a live member"
        raise Refusal(Code.OWNER_DIED, f"worker {worker_id.hex()} is on {where}")


def known_job(store: Store, job_id: bytes) -> JobRecord:
    job = store.jobs.get(job_id)
    if job is None:
        raise Refusal(Code.NOT_FOUND, f"no job {job_id.hex()} is known")
    return job


def check_may_create(store: Store, job_id: bytes, worker_id: bytes | None, late: bool) -> None:
    """A finished job creates no actors or placement groups, except through an actor that has outlived it.

    A request for a detached one names no creator, so its `late` form is accepted while the job has any live actor.
    """
    job = known_job(store, job_id)
    outlived = (
        late and store.job_has_live_actors(job_id) if worker_id is None else store.actor_in(worker_id) is not None
    )
    if job.state is JobState.FINISHED and not outlived:
        raise Refusal(Code.ENDED, f"job {job_id.hex()} has finished{because(job.cause)}")


def check_not_draining(store: Store, node_id: bytes) -> None:
    node = store.nodes.get(node_id)
    if node is not None and node.draining:
        raise Refusal(Code.ILLEGAL, f"node {node_id.hex()} is being drained ({node.draining}): it gets nothing new")


def check_id(value: bytes, name: str) -> None:
    if len(value) != ID_BYTES:
        raise Refusal(Code.INVALID, f"{name} has {len(value)} bytes instead of {ID_BYTES}")


def check_name(value: str, name: str) -> None:
    if len(value) > NAME_CHARS_MAX or "\0" in value:
        raise Refusal(Code.INVALID, f"the {name} has more than {NAME_CHARS_MAX} characters or contains NUL")


def check_resources(resources: dict[str, float]) -> None:
    for name, amount in resources.items():
        if not (math.isfinite(amount) and amount >= 0):
            raise Refusal(Code.INVALID, f"resource {name[:80]!r} is {amount}: a finite number of 0 or more is needed")


def because(cause: DeathCauseRecord | None) -> str:
    return f" ({cause.reason})" if cause is not None and cause.reason else ""
