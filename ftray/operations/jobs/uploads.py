"""Packages that clients upload before they submit a job.

Role: shell, stateless. An upload goes into the package store of runtime environments, under the hash of its content.
A *pin* keeps it there until a job uses it. The pin is an entry among the package's users (`gcs/state/packages.py`)
whose key also has the hash of the client's name for it, since Ray names packages differently.
"""

from __future__ import annotations

import hashlib
import re
import zipfile
from typing import IO

import msgspec

from ftray.base.config import Config
from ftray.base.ids import content_hash
from ftray.base.wire.text import visible
from ftray.gcs.state.namespaces import PACKAGE_USERS, PACKAGES
from ftray.gcs.state.packages import DIGEST_BYTES
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.jobs import now_ms
from ftray.raylet.runtime_envs.packages import CHUNK_BYTES, Manifest, PackageError, check_members, chunk_key
from ftray.runtime_env import PACKAGE_URI

PINS = b"\0\0\0\0upload-v1"
"""The prefix of pins, in the place of a job id."""
PIN_MS = 600_000
PIN_MS_MIN = 60_000
PINNED_MAX = 100
PINNED_BYTES_MAX = 256 << 20
"""The limits on pinned packages. Beyond them, the oldest pins last only `PIN_MS_MIN`."""
MEMBERS_MAX = 200_000
_URI = re.compile(r"gcs://[\w.+!-]{1,250}\.(zip|whl)", re.ASCII)
_DIRECTORY_ENTRY = b"PK\x01\x02"


class Pin(msgspec.Struct, array_like=True, frozen=True):
    time_ms: int
    size_bytes: int


def expired(pins: dict[bytes, Pin], now: int) -> list[bytes]:
    found = []
    total = 0
    for index, (key, pin) in enumerate(sorted(pins.items(), key=lambda item: -item[1].time_ms)):
        total += pin.size_bytes
        if now - pin.time_ms > (PIN_MS if index < PINNED_MAX and total <= PINNED_BYTES_MAX else PIN_MS_MIN):
            found.append(key)
    return found


def check_uri(uri: str) -> None:
    if not _URI.fullmatch(uri):
        raise ValueError(
            f"'{visible(uri, 300)}' is not an uploaded package (gcs://NAME.zip or gcs://NAME.whl): give the job client "
            "a local folder, .zip or .whl file, which it uploads"
        )


class Uploads:
    """Methods raise ValueError for a bad name or archive, and the errors of the connection."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection

    def renew(self, uri: str) -> bool:
        """Whether the package is there. If so, it stays for another `PIN_MS`."""
        check_uri(uri)
        key = self._pin_of(uri)
        if key is None or not (uri.endswith(".zip") or PACKAGE_URI.fullmatch(uri)):
            return False  # Ray names a wheel after its file, so the content may have changed.
        pin = self._pins(key).get(key)
        return pin is not None and self._pin(key, pin.size_bytes)

    def store(self, uri: str, file: IO[bytes], config: Config) -> None:
        check_uri(uri)
        hashed = hashlib.blake2b(digest_size=DIGEST_BYTES)
        entries = 0
        file.seek(0)
        while block := file.read(1 << 20):
            hashed.update(block)
            entries += block.count(_DIRECTORY_ENTRY)  # Counted before `zipfile` builds an object for each.
        digest = hashed.digest()
        size = file.tell()
        if (match := PACKAGE_URI.fullmatch(uri)) and match[1] != digest.hex():
            raise ValueError(f"the content of {uri} does not match the hash in its name: upload it again")
        try:
            if entries > MEMBERS_MAX:
                raise PackageError(f"it has more than {MEMBERS_MAX:,} files")
            with zipfile.ZipFile(file) as archive:
                check_members(archive, config.package_bytes_max)
        except (zipfile.BadZipFile, ValueError, NotImplementedError, OSError, EOFError) as error:
            raise ValueError(f"the archive {uri} cannot be used: {error}") from None
        if self._pin(PINS + content_hash(uri.encode()) + digest, size):
            return
        manifest = Manifest(size, min(CHUNK_BYTES, config.value_bytes_max))
        file.seek(0)
        for number in range(manifest.chunks):
            self._connection.kv_put(PACKAGES, chunk_key(digest, number), file.read(manifest.chunk_bytes))
        self._connection.kv_put(PACKAGES, digest, msgspec.msgpack.encode(manifest))

    def resolve(self, uri: str) -> str:
        """The name of an upload in runtime environments."""
        check_uri(uri)
        if PACKAGE_URI.fullmatch(uri):
            return uri
        key = self._pin_of(uri)
        if key is None:
            raise missing(uri)
        return f"gcs://ftray_pkg_{key[-DIGEST_BYTES:].hex()}{uri[-4:]}"

    def unpin_expired(self) -> bool:
        """Returns whether there were any."""
        keys = expired(self._pins(PINS), now_ms())
        for key in keys:
            self._connection.kv_delete(PACKAGE_USERS, key)
        return bool(keys)

    def _pin(self, key: bytes, size_bytes: int) -> bool:
        """Returns whether the package is complete. A package that is found after it was pinned stays."""
        self._connection.kv_put(PACKAGE_USERS, key, msgspec.msgpack.encode(Pin(now_ms(), size_bytes)))
        return self._connection.kv_get(PACKAGES, key[-DIGEST_BYTES:]) is not None

    def _pins(self, prefix: bytes) -> dict[bytes, Pin]:
        rows = self._connection.kv_scan(PACKAGE_USERS, prefix)
        return {key: msgspec.msgpack.decode(value, type=Pin) for key, value in rows.items()}

    def _pin_of(self, uri: str) -> bytes | None:
        pins = self._pins(PINS + content_hash(uri.encode()))
        return max(pins, key=lambda key: pins[key].time_ms, default=None)


def missing(uri: str) -> ValueError:
    return ValueError(f"the package {uri} is not in this cluster: upload it, at most 10 minutes before the submission")
