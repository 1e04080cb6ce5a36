"""Writes and reads the files of large results, in whichever process makes or needs one.

Role: shell; methods block, and are not called under the lock. A process uses the directory itself if it can, and
otherwise goes through the driver. It writes there only if it sees a file that the driver has just made: the same path
may be another disk. Every read is checked against the digest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from mmap import MAP_ANONYMOUS, MAP_PRIVATE, mmap
from typing import Any

from xxhash import xxh3_128

from ftray import system
from ftray.checkpoints import formats
from ftray.checkpoints.class_ids import replace_ids
from ftray.checkpoints.formats import FormatError, Large
from ftray.checkpoints.requests import Job, Requests
from ftray.checkpoints.storage import Chunks, Storage, open_storage
from ftray.checkpoints.store import CHUNK_BYTES, read_value
from ftray.checkpoints.stubs import Stub, stub_in
from ftray.exceptions import CheckpointError
from ftray.requirements import hide_credentials
from ftray.serialization.codec import Serialized, deserialize
from ftray.worker.runtime.state import Runtime

CACHE_BYTES_MAX = 256 << 20
CACHE_MS = 2_000.0
"""Values are kept this long after they were read, for consecutive tasks with the same argument."""
RECOMPUTED, REFUSED = b"+", b"-"
"""The first byte of an owner's reply to `recompute`. The value or the reason follows."""


class LargeValues:
    def __init__(self, runtime: Runtime, requests: Requests) -> None:
        self._runtime = runtime
        self._requests = requests
        self._shared: dict[Job, Storage | None] = {}
        """The directory, if this process sees the same one as the driver."""
        self._cache: dict[tuple[Any, ...], mmap] = {}
        """Oldest first; under the lock."""

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, job: Job, function: str, value: Serialized) -> Large | None:
        """Makes a value durable. None if that fails, of which the driver has warned."""
        chunks = value.chunks()
        digest = xxh3_128()
        for chunk in chunks:
            digest.update(chunk)
        large = Large(digest.digest(), value.size)
        chunks.insert(0, formats.header(formats.VALUE_MAGIC))
        if job not in self._shared:
            log = self._requests.ask(job.driver, "own_log", function)
            if log is None:
                return None
            self._shared[job] = _storage_with(job.location, log.decode())
        if (storage := self._shared[job]) is not None:
            try:
                storage.write(formats.value_name(formats.group_of(function), large.digest), chunks)
            except OSError:
                pass  # it may be mounted read-only here
            else:
                return large
        return large if self._upload(job, function, large, chunks) else None

    def _upload(self, job: Job, function: str, large: Large, chunks: Chunks) -> bool:
        upload, offset = system.urandom(16), 0
        for data in _pieces(chunks, self._piece_bytes()):
            if self._requests.ask(job.driver, "upload", upload, offset, data) is None:
                return False
            offset += len(data)
        return self._requests.ask(job.driver, "store_upload", upload, function, large.digest, offset) is not None

    def _piece_bytes(self) -> int:
        return min(CHUNK_BYTES, self._runtime.config.frame_bytes_max // 2)

    # --- reading ------------------------------------------------------------------------------------------------------

    def load(self, stub: Stub) -> Any:
        """The value. Has it recomputed if its file is unusable. Raises CheckpointError, SerializationError."""
        try:
            data = self._read(stub)
        except (OSError, FormatError) as error:
            return self._load_recomputed(stub, error)
        return deserialize(memoryview(data).toreadonly())

    def _load_recomputed(self, stub: Stub, error: Exception) -> Any:
        name = formats.value_name(formats.group_of(stub.function), stub.large.digest)
        problem = str(error) if isinstance(error, FormatError) else "cannot be read"
        what = f"the checkpoint {hide_credentials(stub.job.location)}/{name} of {stub.function} {problem}"
        self._requests.ask(stub.job.driver, "warn", stub.function, "read", f"{what}: its call runs again")
        reply = stub.owner and self._requests.ask(stub.owner, "recompute", stub.object_id, needs_cpu=True)
        if reply is None or reply.startswith(REFUSED):
            why = "its task is not known any more" if reply is None else reply[1:].decode()
            raise CheckpointError(f"{what}, and {why}. Run the program again: it recomputes what is missing")
        again = stub_in(reply[1:])
        if again is None:
            return deserialize(reply[1:])
        again.owner = None
        return self.load(again)

    def _read(self, stub: Stub) -> mmap:
        key = (stub.large.digest, *stub.class_ids.items())
        if (data := self._cache.get(key)) is not None:
            return data
        group = formats.group_of(stub.function)
        try:
            storage = open_storage(stub.job.location)
            data = _read_whole(partial(storage.read, formats.value_name(group, stub.large.digest)), stub.large)
        except (OSError, FormatError, CheckpointError):
            data = _read_whole(partial(self._read_at_driver, stub.job, group, stub.large.digest), stub.large)
        replace_ids(data, stub.class_ids)
        with self._runtime.lock:
            self._cache[key] = data
            while len(self._cache) > 1 and sum(map(len, self._cache.values())) > CACHE_BYTES_MAX:
                del self._cache[next(iter(self._cache))]
            self._runtime.reactor.call_later(CACHE_MS, partial(self._expire, key))
        return data

    def _expire(self, key: tuple[Any, ...]) -> None:
        self._cache.pop(key, None)

    def _read_at_driver(self, job: Job, group: str, digest: bytes, offset: int, count: int) -> bytes:
        parts, step = [], self._piece_bytes()
        for at in range(0, count, step):
            part = self._requests.ask(job.driver, "read", group, digest, offset + at, min(step, count - at))
            if part is None:
                raise OSError("the job's driver cannot read it")
            parts.append(part)
        return b"".join(parts)


def _storage_with(location: str, name: str) -> Storage | None:
    try:
        storage = open_storage(location)
        storage.stat(name)
    except (OSError, CheckpointError):
        return None
    return storage


def _read_whole(read: Callable[[int, int], bytes], large: Large) -> mmap:
    """Into private memory: a mapped file could change after it has been checked."""
    data = mmap(-1, large.size, MAP_PRIVATE | MAP_ANONYMOUS)
    for chunk in read_value(read, large):
        data.write(chunk)
    return data


def _pieces(chunks: Chunks, size: int) -> Iterator[bytes]:
    """The same bytes in pieces of `size`."""
    piece = bytearray()
    for chunk in chunks:
        view = memoryview(chunk)
        while view:
            taken = size - len(piece)
            piece += view[:taken]
            view = view[taken:]
            if len(piece) == size:
                yield bytes(piece)
                piece.clear()
    yield bytes(piece)
