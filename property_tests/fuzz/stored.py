"""What heads read back from their disk, and commands, which are in it: journals, snapshots; and checkpoint logs.

Checksums would keep the fuzzer out, so the targets compute them.
"""

from __future__ import annotations

import random
import zlib
from contextlib import suppress
from pathlib import Path

from ftray.features.checkpoints import formats
from ftray.gcs import journal_format as jf
from ftray.gcs.journal import Journal
from ftray.gcs.state import commands as c
from ftray.gcs.state import snapshot as s
from ftray.gcs.state.errors import ClusterMismatchError, CommandError, JournalError, SnapshotError
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Code
from property_tests.searches.disk import Disk, SimFiles
from property_tests.validators.gcs_state import violations

CLUSTER = b"c" * 16
REPLICA = b"r" * 16
NODE = b"n" * 16
WORKER = b"w" * 16
ACTOR = b"a" * 16
GROUP = b"g" * 16
JOB = b"job1"
SALT = b"s" * 16
PATH = Path("/journal")


# --- journals ---------------------------------------------------------------------------------------------------------


def journal(data: bytes) -> None:
    """A journal is refused, or read back without a changed record; then it can be written to."""
    frames, content = _journal_of(data)
    disk = Disk(random.Random(0))
    files = SimFiles(disk, lambda ms: None)
    fd = files.open(PATH, 0o100)
    files.pwrite(fd, content, 0)
    try:
        found = _read(files)
    except JournalError:
        return
    assert found == [record for frame in frames for record in frame][: len(found)]
    extra = jf.Record(jf.ENTRY, 1, 2, b"new")
    opened = Journal.open(PATH, CLUSTER, files=files)
    assert list(opened.replay()) == found
    opened.append([extra])
    opened.sync()
    assert _read(files) == [*found, extra]


def _read(files: SimFiles) -> list[jf.Record]:
    return list(Journal.open(PATH, CLUSTER, files=files).replay())


def _journal_of(data: bytes) -> tuple[list[list[jf.Record]], bytes]:
    """A file, and the records of its frames. Each part of the input is a kind, a size and so many bytes."""
    born = data[0] if data else 0
    at = 1
    salt_crc = zlib.crc32(SALT)
    content = bytearray(jf.encode_header(CLUSTER, REPLICA, SALT, jf.HEADER_BYTES if born < 128 else born))
    frames: list[list[jf.Record]] = []
    while at + 2 <= len(data):
        kind = data[at] % 8
        size = data[at + 1]
        part = data[at + 2 : at + 2 + size]
        at += 2 + size
        place = jf.place_crc(salt_crc, len(content))
        if kind < 4:  # a good frame with good records, or (3) with whatever it is
            body: list[bytes] = []
            records = [jf.Record(jf.ENTRY, 1, index, part[index::kind]) for index in range(kind)]
            for record in records:
                jf.encode_record(record, body)
            if kind == 3:
                body = [part]
                records = []
                try:
                    records = list(jf.decode_records(part))
                except ValueError:
                    pass
            length = sum(map(len, body))
            content += jf.encode_frame_head(place, len(frames), body, length) + b"".join(body)
            frames.append(records)
        elif kind == 4:
            content += part
        elif kind == 5:
            content += jf.MARKER + part
        elif kind == 6:
            del content[max(jf.HEADER_BYTES, len(content) - size) :]
        elif content:
            content[(size * 257 + len(part)) % len(content)] ^= 1 + size % 255
    return frames, bytes(content)


def journal_seeds() -> list[bytes]:
    part = b"\4word"
    return [
        b"\0\1" + part + b"\2" + part + b"\0\0", b"\0\1" + part + b"\6\3", b"\0\1" + part + b"\7\200" + bytes(128),
        b"\310\1" + part + b"\4" + part, b"\0\1" + part + b"\5" + part + b"\1" + part, b"\0\3\25" + bytes(21),
    ]  # fmt: skip


# --- snapshots --------------------------------------------------------------------------------------------------------


def snapshot(data: bytes) -> None:
    """A state that is read back is the same when it is written again, and keeps its invariants."""
    version = 1 + data[0] % 3 if data else 1
    body = data[1:]
    summed = s._SUMMED.pack(version, len(body))
    made = s._HEAD.pack(s.MAGIC, version, zlib.crc32(body, zlib.crc32(summed)), len(body)) + body
    try:
        state = GcsState.restore(made, CLUSTER)
    except SnapshotError, ClusterMismatchError:
        return
    again = state.snapshot()
    assert GcsState.restore(again, CLUSTER).snapshot() == again


def _state() -> GcsState:
    state = GcsState(CLUSTER)
    for number, command in enumerate(COMMANDS, 1):
        state.apply(b"client", number, command)
    return state


def snapshot_seeds() -> list[bytes]:
    return [b"\1" + each.snapshot()[s._HEAD.size :] for each in (_state(), GcsState(CLUSTER))]


# --- commands ---------------------------------------------------------------------------------------------------------

CAUSE = c.DeathCauseRecord("ab", 3, "cd", 1, 9, "x", ["line"], "r")
COMMANDS: tuple[c.AnyCommand, ...] = (
    c.RegisterNode(NODE, "unix:/x", {"CPU": 2.0}, {"zone": "b"}, 1, "h", 1),
    c.AddJob(JOB, WORKER, 2, NODE, "main.py", ""),
    c.KvPut(Namespace("ns"), b"k", b"v"), c.KvDelete(Namespace("ns"), b"x"),
    c.RegisterActor(ACTOR, JOB, WORKER, NODE, "C", "name", "", 1, False, {"CPU": 1.0}, b"spec"),
    c.ActorPlacing(ACTOR, 1, NODE), c.ActorAlive(ACTOR, 1, b"x" * 16, "unix:/w", NODE, 5),
    c.CreateGroup(GROUP, JOB, WORKER, NODE, [{"CPU": 1.0}, {"CPU": 0.5, "disk": 1.0}], "SPREAD", "pair", "ns"),
    c.GroupPlacing(GROUP, 0, {0: NODE, 1: NODE}), c.BundlesPrepared(GROUP, 0, NODE),
    c.WorkerDied(b"x" * 16, NODE, CAUSE), c.ForgetClients([b"a"]),
)  # fmt: skip


def commands(data: bytes) -> None:
    """A command is refused, or answered; never does it break a state. Each has its length in front."""
    state = GcsState(CLUSTER)
    at = 0
    sequence = 0
    while at + 2 <= len(data):
        size = int.from_bytes(data[at : at + 2], "little")
        try:
            command = c.decode_command(data[at + 2 : at + 2 + size])
        except CommandError:
            pass
        else:
            sequence += 1
            result = state.apply(b"client", sequence, command)
            assert result.code is not Code.INTERNAL, (command, result)
        at += 2 + size
    problems = violations(state)
    assert not problems, problems
    again = state.snapshot()
    assert GcsState.restore(again, CLUSTER).snapshot() == again


def commands_seeds() -> list[bytes]:
    said = [c.encode_command(command) for command in COMMANDS]
    framed = [len(each).to_bytes(2, "little") + each for each in said]
    return [b"".join(framed), b"".join(framed[:3]), *framed[:4]]


# --- checkpoints ------------------------------------------------------------------------------------------------------


def checkpoints(data: bytes) -> None:
    """Any bytes as a log, as what follows a header, and as a record: refused, or read the same in any pieces."""
    key = b"k" * formats.KEY_BYTES
    intact = formats.header(formats.LOG_MAGIC) + formats.frame(key, data)
    for log in (data, intact + data):
        try:
            frames = _frames(log, formats.READ_BYTES)
        except formats.FormatError:
            assert log is data
            continue
        assert frames == _frames(log, 7)
        assert log is data or formats.content_of(frames[0][2], key) == data
        for offset, found, frame in frames:
            assert log[offset : offset + len(frame)] == frame
            content = formats.content_of(frame, found)
            with suppress(formats.FormatError):
                formats.decode_title(content)
            with suppress(formats.FormatError):
                record = formats.decode_record(content)
                assert formats.decode_record(formats.encode_record(record)) == record


def _frames(log: bytes, read_bytes: int) -> list[formats.Frame]:
    return list(formats.LogReader(lambda offset, count: log[offset : offset + count], len(log), read_bytes))


def checkpoints_seeds() -> list[bytes]:
    record = formats.encode_record(formats.Record([b"value", formats.Large(b"d" * 16, 9, 1)], {"id": "module:Class"}))
    frame = formats.frame(b"k" * formats.KEY_BYTES, record)
    return [record, frame + b"junk" + frame, formats.log_start(formats.Title("f", 1.0)) + frame]
