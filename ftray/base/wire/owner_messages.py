"""Messages that let objects outlive a crash of their owner.

Role: pure data, a part of the union in `messages.py`. Raylets treat records as opaque; their format is in
`succession/logic/record_format.py`. A *generation* counts the crashes of one owner id.
"""

from ftray.base.wire.values import Count, Message


class RecordObjects(Message, tag=200):
    """From an owner to its raylet: changes to its records, where an empty value deletes one. `RecordsHeld` answers,
    unless `number` is 0."""

    number: int
    changes: dict[bytes, bytes]
    objects: Count
    """How many objects and actors are recorded now. With none, a crash needs no successor."""
    kept: bool = False
    """Some are kept for an actor, and so survive `ftray.kill` of their owner."""
    reset: bool = False
    """The changes replace all earlier records."""


class RecordsHeld(Message, tag=201):
    """The records up to this number survive their owner."""

    number: int
    reaches_gcs: bool = False
    """Instead: the answer to `KeepRecords.tests_gcs`."""
    is_full: bool = False
    """The replica exceeds its budget, and asks the node to choose another one. It keeps the records until then."""


class CopyRecords(Message, tag=202):
    """From a raylet to its record replica: changes to the records of one owner. Answered by `RecordsHeld`."""

    number: int
    incarnation: Count
    worker_id: bytes
    job_id: bytes
    generation: Count
    killed: bool
    update: RecordObjects | None
    """None deletes the owner."""
    more: bool = False
    """The next message continues this one. They apply together."""
    moves: Count = 0
    """The field of this name in `SuccessorLocation`."""


class KeepRecords(Message, tag=203):
    """From a raylet to a present or former record replica: drop the records of all its owners but these. Answered by
    `RecordsHeld`, unless `number` is 0."""

    number: int
    incarnation: Count
    worker_ids: tuple[bytes, ...]
    tests_gcs: bool = False
    """The replica also reads from the GCS, and answers a second time if that succeeds."""


class BorrowerPoll(Message, tag=204):
    """From the node of successors to all nodes, and from those to their processes: register again with these owners.
    Answered by `BorrowerPollAnswer` when that is done."""

    number: int
    owners: dict[bytes, tuple[str, Count]]
    """The endpoint and generation of each successor."""


class BorrowerPollAnswer(Message, tag=205):
    number: int
    new_hosts: tuple[bytes, ...] = ()
    """From a draining node: the nodes that have taken its owners over from dead hosts. They must be asked again."""


class BorrowerPollProgress(Message, tag=209):
    """From a node whose answer is late: it still waits for processes of these jobs only."""

    number: int
    silent_jobs: tuple[bytes, ...]


class BorrowersKnown(Message, tag=206):
    """To a successor: every live process has answered the borrower poll."""

    only_in_job: bool = False
    """Only those of the owner's job have. Another such message follows."""


class LenderReport(Message, tag=207):
    """To a successor: what the sender still holds for the crashed process. It releases what it does not need."""

    object_ids: tuple[bytes, ...]
    replies: tuple[tuple[bytes, int, int], ...]
    """Each item has the task id, the attempt and the index of a `ReturnsHeld`."""
    values: dict[bytes, bytes]
    """The values that came with its references (`Ref.value`)."""


class OwnersDecided(Message, tag=208):
    """From a raylet to its processes, after a `NodeRemoved`: that node's processes are dead, except those
    with successors."""

    node_id: bytes
    why: str
    successors: dict[bytes, str]


OwnerMessage = (
    RecordObjects
    | RecordsHeld
    | CopyRecords
    | KeepRecords
    | BorrowerPoll
    | BorrowerPollAnswer
    | BorrowersKnown
    | BorrowerPollProgress
    | LenderReport
    | OwnersDecided
)
