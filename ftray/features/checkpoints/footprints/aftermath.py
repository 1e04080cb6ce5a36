"""The *aftermath* of a function: what a job has done to the files of its calls after these had ended.

Role: pure. A job may clean up inputs, and many calls may update one file in place, such as a database. A later run
cannot tell that from an edit. So the driver looks at these files when its job ends, and stores what it finds in an
auxiliary record of each function. Until then that record says that the job was interrupted.

| a file that differs | is excused after a job that has ended | and after an interrupted job |
| --- | --- | --- |
| an input that is gone | if it was gone at the job's end | always |
| a listed folder that is empty or gone | if it was so at the end of a job that had failed | always |
| a created folder with other names | if it had other names at the job's end | always |
| an updated file | if it is as that job has left it | unless this program has changed it |

An updated file is excused only for the calls that the job has used. So a call runs again after a reverted edit.
A call that has updated the file runs again once a call of another function has, or an earlier call has run again, which
may have overwritten it. One that has only read the file would now see later updates too. So it is reused while the file
is untouched, at the same *position*: after the same updates.
"""

from __future__ import annotations

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.features.checkpoints.footprints.records import INPUTS, OUTPUTS, File, Footprint, Kind, Status
from ftray.features.checkpoints.ledger import auxiliary_key

Held = dict[bytes, bytes]
"""The names of the shared files that still excuse their writers, each with its position if it is untouched."""


class Shared(msgspec.Struct, array_like=True):
    """A file that calls have updated in place."""

    file: File
    """As the job has left it. Its kind is `TESTED` if the job was interrupted, and `ABSENT` if the driver saw none."""
    keys: set[bytes] = set()
    """The calls whose writes it has, and for each that has read it afterwards, its key and position."""
    jobs: set[bytes] = set()
    """The interrupted jobs, all of whose calls count."""


class Aftermath(msgspec.Struct, array_like=True):
    is_interrupted: bool = False
    cleaned: set[int] = set()
    """The `mark_of` each input that was gone, and of each created folder that others have written to."""
    shared: dict[bytes, Shared] = {}
    """By name."""


class Terms(msgspec.Struct, array_like=True):
    """What a job needs to know to judge the footprints of a function."""

    job: bytes = b""
    """Identifies the job, across its restarts."""
    trusts: bool = False
    """The user has agreed to results whose files cannot be checked."""
    aftermath: Aftermath = msgspec.field(default_factory=Aftermath)

    def why_untrusted(self, footprint: Footprint) -> str:
        if not footprint.unchecked or self.trusts or footprint.job == self.job:
            return ""
        return unchecked(footprint.unchecked)

    def excuses(self, held: Held, key: bytes, footprint: Footprint, file: File, status: Status) -> bool:
        """Whether a file of the call with this key may differ."""
        aftermath = self.aftermath
        if file.name in held:
            shared = aftermath.shared[file.name]
            if file.kind in OUTPUTS:
                is_member = key in shared.keys or footprint.job in shared.jobs
                return is_member and (status is Status.CHANGED or _is_journal(file, footprint))
            if file.kind is Kind.INPUT and status is Status.CHANGED:
                return bool(held[file.name]) and key + held[file.name] in shared.keys
        is_marked = aftermath.is_interrupted or mark_of(file) in aftermath.cleaned
        if status is Status.CHANGED:
            is_of_progress = not footprint.job and file.kind in (Kind.UPDATED, Kind.CREATED)
            return is_of_progress or (file.kind is Kind.CREATED and is_marked)
        if file.kind in INPUTS and (not footprint.job or self.trusts):
            return True
        return file.kind in (*INPUTS, Kind.LISTING) and is_marked

    def caveats_of(self, footprint: Footprint) -> list[str]:
        shared = self.aftermath.shared
        unseen = [
            file for file in footprint.files if file.name in shared and shared[file.name].file.kind not in OUTPUTS
        ]
        found = [file for file in unseen if file.kind in OUTPUTS and not _is_journal(file, footprint)]
        return [f"updated {file.shown()}, whose content was not checked" for file in found[:1]]


def _is_journal(file: File, footprint: Footprint) -> bool:
    """A database names its journals after its own file, and removes them when it is closed."""
    return any(file.name.startswith((each.name + b"-", each.name + b".")) for each in footprint.files)


def aftermath_key(function: str) -> bytes:
    return auxiliary_key(b"aftermath of " + function.encode())


def mark_of(file: File) -> int:
    return xxh3_64_intdigest(b"%d\0%b\0%b" % (file.kind, file.root, file.name))


def unchecked(why: str) -> str:
    return f"its files cannot be checked ({why}); FTRAY_TRUST_CHECKPOINTS=1 would reuse it"
