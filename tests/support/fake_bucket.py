"""A checkpoint directory in memory that behaves like object storage, with switches for faults."""

from __future__ import annotations

import collections
import errno

from ftray.features.checkpoints.storage import Stat

EXPIRED = PermissionError("The provided token has expired.")
DENIED = PermissionError("Access Denied")


def always(error, *operations):
    """A fault: these operations, or all, raise `error`."""

    def fault(operation, name):
        if not operations or operation in operations:
            raise type(error)(*error.args)

    return fault


class FakeBucket:
    """`fault(operation, name)` is called before each request, and may raise or block."""

    location = "fake://bucket/job"
    appends = False
    rewrite_interval_s = 0.0
    concurrency = 4

    def __init__(self, files=None):
        self.files = {} if files is None else files
        self.fault = None
        self.keeps_files = False
        """Bulk deletes seem to work, and single ones are refused."""
        self.requests = collections.Counter()

    def _request(self, operation, name=""):
        self.requests[operation] += 1
        if self.fault is not None:
            self.fault(operation, name)

    def _file(self, name):
        if (data := self.files.get(name)) is None:
            raise FileNotFoundError(errno.ENOENT, "no such key")
        return data

    def create(self):
        pass

    def listing(self):
        """With milliseconds, which `stat` lacks, as MinIO's."""
        self._request("list")
        return {name: Stat(len(data), 1_234_000_000) for name, data in list(self.files.items())}

    def stat(self, name):
        self._request("stat", name)
        return Stat(len(self._file(name)), 1_000_000_000)

    def read(self, name, offset, count):
        self._request("read", name)
        return self._file(name)[offset : offset + count]

    def write(self, name, chunks):
        self._request("write", name)
        self.files[name] = b"".join(chunks)

    def delete(self, name):
        self._request("delete", name)
        if self.keeps_files:
            raise PermissionError(*DENIED.args)
        self.files.pop(name, None)

    def discard(self, names):
        self._request("discard")
        for name in () if self.keeps_files else names:
            self.files.pop(name, None)

    def logs(self):
        return [name for name in list(self.files) if name.endswith(".log")]
