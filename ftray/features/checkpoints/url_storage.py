"""The files of a checkpoint directory at a URL, through fsspec.

Role: shell; implements `storage.Storage`.

Rules
- Only paths below the directory are needed, so a role that is limited to that prefix works, and no bucket is created.
- fsspec's cached listings are not used: they are stale, and `info` scans them.
- After a refusal the client is replaced, since it keeps its credentials even when their file has been renewed.
- Outside object stores, a file that may replace another is written under a temporary name. Where that takes two
  renames, an intact file with the same content stays instead, since a job may be reading it.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from importlib import import_module
from typing import Any

from ftray.base import system
from ftray.base.requirements import hide_credentials
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints.formats import PROBE_NAME, is_mutable, temporary_name
from ftray.features.checkpoints.outages import is_about_credentials
from ftray.features.checkpoints.pacing import RecentChanges
from ftray.features.checkpoints.storage import Chunks, Stat, shown

OBJECT_STORES = frozenset(("s3", "s3a", "gs", "gcs", "abfs", "abfss", "az", "oci", "oss", "cos", "lakefs", "memory"))
"""The file systems that have no directories, and in which an object appears whole or not at all."""
ONE_CONNECTION = frozenset(("ftp", "sftp", "ssh", "zip", "tar"))
"""The clients of these file systems cannot serve two threads at once."""
GCS_REWRITE_INTERVAL_S = 1.0
"""Google Cloud Storage refuses more frequent writes of one object."""
CONCURRENCY = 32
PIECE_BYTES = 16 << 20
"""A larger file is sent in pieces, instead of being copied whole."""
RENEW_S = 2.0
"""The least time between two new clients."""
RANGE_NOT_SATISFIABLE = 416
_ERRNO_OF_STATUS = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT}
_GCS_FORBIDDEN = "Forbidden: "
_AZURE_BAD_NAMES = ("InvalidResourceName", "OutOfRangeInput")
_CAUSES_MAX = 4


class Url:
    appends = False

    def __init__(self, url: str) -> None:
        self.location = url
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise CheckpointError(
                f"the checkpoint directory {shown(self)} is a URL, which needs fsspec: run `pip install fsspec`, and "
                "install the package for its protocol (such as s3fs or gcsfs), or give a folder"
            ) from None
        self._open = url_to_fs
        self._fs: Any
        try:
            self._fs, root = url_to_fs(url, **_options(url))
        except Exception as error:
            raise CheckpointError(
                f"fsspec cannot open the checkpoint directory {shown(self)}: {hide_credentials(str(error))}. Check the "
                "URL, and that the package for its protocol is installed"
            ) from None
        self._root: str = root.rstrip("/")
        protocols = _protocols(self._fs)
        self._is_object_store = not protocols.isdisjoint(OBJECT_STORES)
        self.concurrency = CONCURRENCY if protocols.isdisjoint(ONE_CONNECTION) else 1
        self._connection_lock: AbstractContextManager[Any] = system.RLock() if self.concurrency == 1 else nullcontext()
        self.rewrite_interval_s = 0.0 if protocols.isdisjoint(("gs", "gcs")) else GCS_REWRITE_INTERVAL_S
        self._recent_writes = RecentChanges(self.rewrite_interval_s)
        self._refused = False
        self._renewed_s = system.monotonic()

    @contextmanager
    def _client(self) -> Iterator[Any]:
        """Back ends raise their clients' own exceptions, which become OSError here."""
        is_exiting = getattr(self._fs, "async_impl", False) and not system.main_thread().is_alive()
        try:
            if is_exiting:
                self._fs.loop.set_default_executor(_InlineExecutor())
            if self._refused and system.monotonic() - self._renewed_s > RENEW_S:
                self._refused, self._renewed_s = False, system.monotonic()
                self._fs, _ = self._open(self.location, **{**_options(self.location), "skip_instance_cache": True})
            with self._connection_lock:
                yield self._fs
        except Exception as error:
            if self._is_object_store and (is_exiting or is_about_credentials(_as_os_error(error))):
                self._refused = True  # The interpreter's exit closes clients.
            if _as_os_error(error) is error:
                raise
            raise _as_os_error(error) from error

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}"

    def create(self) -> None:
        if not self._is_object_store:
            with self._client() as fs:
                fs.makedirs(self._root, exist_ok=True)

    def listing(self) -> dict[str, Stat | None]:
        with self._client() as fs:
            fs.invalidate_cache(self._root)
            try:
                found = fs.ls(self._root, detail=True)
            except FileNotFoundError as error:
                if not self._has_bucket(fs, error):
                    raise
                return {}
            finally:
                fs.invalidate_cache(self._root)
            return {info["name"].rpartition("/")[2]: _stat_of(info) for info in found}

    def _has_bucket(self, fs: Any, error: FileNotFoundError) -> bool:
        """Whether a listing has failed only because no object has the directory's prefix."""
        if "s3" in fs.protocol:
            return error.__cause__ is None  # The server has not complained.
        if not self._is_object_store or "memory" in fs.protocol:
            return False
        try:
            return bool(fs.exists(self._root.lstrip("/").partition("/")[0]))
        except Exception:  # The role may be limited to the prefix.
            return True

    def stat(self, name: str) -> Stat:
        with self._client() as fs:
            fs.invalidate_cache(self._root)  # the program may use the same client
            return _stat_of(fs.info(self._path(name)))

    def read(self, name: str, offset: int, count: int) -> bytes:
        with self._client() as fs:
            try:
                return bytes(fs.cat_file(self._path(name), start=offset, end=offset + count)) if count else b""
            except Exception as error:
                if _http_status(error) != RANGE_NOT_SATISFIABLE:
                    raise
                return b""

    def write(self, name: str, chunks: Chunks) -> None:
        if not self.rewrite_interval_s or is_mutable(name):
            self._write(name, chunks)
        elif not self._recent_writes.remaining_s(name):  # Equal results have one file, for example.
            self._write(name, chunks)
            self._recent_writes.add(name)

    def _write(self, name: str, chunks: Chunks) -> None:
        path = self._path(name)
        with self._client() as fs:
            if self._is_object_store or name.endswith(".log") or name == PROBE_NAME:  # Readers expect logs to be cut.
                _write(fs, path, chunks)
                return
            temporary = self._path(temporary_name(name, system.urandom(8)))
            try:
                _write(fs, temporary, chunks)
                if not _rename(fs, temporary, path):
                    if not is_mutable(name) and _has_content(fs, path, chunks):
                        fs.rm_file(temporary)
                    else:
                        _swap(fs, temporary, path, self._path(temporary_name(name, system.urandom(8))))
            except Exception as error:
                with suppress(Exception):
                    fs.rm_file(temporary)
                if not isinstance(error, NotImplementedError):
                    raise
                if is_mutable(name) or not fs.exists(path):  # The back end cannot rename.
                    _write(fs, path, chunks)

    def append(self, name: str, offset: int, data: bytes) -> None:
        raise OSError("files at a URL cannot be appended to")

    def delete(self, name: str) -> None:
        self._recent_writes.clear()
        with self._client() as fs:
            try:
                fs.rm_file(self._path(name))  # `rm` is a bulk request on S3, whose refusals s3fs drops
            except NotImplementedError:
                fs.rm(self._path(name))

    def discard(self, names: Sequence[str]) -> None:
        if not self._is_object_store or any(each in self._root for each in "*?["):  # `rm` expands patterns
            raise OSError("files here cannot be deleted in bulk")
        self._recent_writes.clear()
        with self._client() as fs:
            fs.rm([self._path(name) for name in names])


class _InlineExecutor(ThreadPoolExecutor):
    """For the client's event loop, which looks up host names in a thread pool. Python stops all pools before it calls
    the exit function that ends the job."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


def _options(url: str) -> dict[str, Any]:
    """botocore allows ten connections by default. The user's settings for fsspec take precedence."""
    protocol = url.partition("://")[0]
    if protocol not in ("s3", "s3a"):
        return {}
    from fsspec.config import conf

    own = {**conf.get("s3", {}), **conf.get("s3a", {})}
    client = {"max_pool_connections": 2 * CONCURRENCY, **own.get("config_kwargs", {})}
    options: dict[str, Any] = {"config_kwargs": client}
    if not own:  # A session would hide some settings, such as the profile.
        with suppress(ImportError):
            session = import_module("aiobotocore.session").AioSession()
            parse = partial(_parse_time, import_module("botocore.utils").parse_timestamp)
            session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=parse)
            options.update(session=session, skip_instance_cache=True)
    return options


def _parse_time(general: Callable[[Any], datetime], text: Any) -> datetime:
    """botocore's general parser takes most of the time of a listing."""
    if isinstance(text, str) and text.endswith("Z"):
        with suppress(ValueError):
            return datetime.fromisoformat(text)
    return general(text)


def _protocols(fs: Any) -> set[str]:
    """A file system's protocols, with those of the file systems that it wraps, as in `simplecache::s3://`."""
    own = {fs.protocol} if isinstance(fs.protocol, str) else set(fs.protocol)
    inner = vars(fs).get("fs")
    return own | _protocols(inner) if hasattr(inner, "protocol") else own


def _stat_of(info: dict[str, Any]) -> Stat:
    modified = info.get("mtime") or info.get("LastModified") or info.get("last_modified")
    modified_s = modified.timestamp() if isinstance(modified, datetime) else modified
    return Stat(info.get("size") or 0, int(modified_s * 1e9) if isinstance(modified_s, int | float) else 0)


def _rename(fs: Any, source: str, target: str) -> bool:
    """Returns False if the back end does not replace the target: SMB refuses that, and WebHDFS ignores the request."""
    try:
        fs.mv(source, target)
    except OSError as error:
        if not (isinstance(error, FileExistsError) or error.errno == errno.EEXIST):
            raise
        return False
    return not fs.exists(source)


def _swap(fs: Any, source: str, target: str, aside: str) -> None:
    """Replaces the target with two renames, and puts it back after a failure."""
    try:
        if not (_rename(fs, target, aside) and _rename(fs, source, target)):
            raise OSError("the server does not rename the file")
    except Exception:
        with suppress(Exception):
            _rename(fs, aside, target)
        raise
    finally:
        with suppress(Exception):
            if fs.exists(target):
                fs.rm_file(aside)


def _has_content(fs: Any, path: str, chunks: Chunks) -> bool:
    if fs.size(path) != sum(map(len, chunks)):
        return False
    with fs.open(path, "rb") as file:
        return all(file.read(len(piece)) == bytes(piece) for piece in _pieces(chunks))


def _pieces(chunks: Chunks) -> Iterator[memoryview]:
    for chunk in chunks:
        view = memoryview(chunk)
        for start in range(0, len(view), PIECE_BYTES):
            yield view[start : start + PIECE_BYTES]


def _write(fs: Any, path: str, chunks: Chunks) -> None:
    if sum(map(len, chunks)) <= PIECE_BYTES or "memory" in fs.protocol:  # `open` would empty a file in memory
        fs.pipe_file(path, b"".join(chunks))
        return
    file = fs.open(path, "wb")
    try:
        for piece in _pieces(chunks):
            file.write(piece)
        file.close()
    except BaseException:
        with suppress(Exception):
            file.discard()
        with suppress(Exception):
            file.closed = True  # or its finalizer would commit what was written
        raise


# --- the clients' errors ----------------------------------------------------------------------------------------------


def _http_status(error: BaseException) -> int:
    """The status of the reply that an error or its causes report, or 0."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            break
        response = getattr(cause, "response", None)
        if isinstance(response, dict):  # botocore
            return int(response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
        if type(cause) is OSError and str(cause).startswith(_GCS_FORBIDDEN):
            return 403
        for field in ("status_code", "code"):
            if isinstance(status := getattr(cause, field, None), int):
                return status
        cause = cause.__cause__
    return 0


def _as_os_error(error: Exception) -> OSError:
    """Returns the OSError that `Storage` promises for a client's error. s3fs raises the right kinds itself. gcsfs
    raises a plain OSError for 403, and its own `HttpError` for others. adlfs passes on those of Azure's library."""
    number = _ERRNO_OF_STATUS.get(_http_status(error))
    if getattr(error, "error_code", None) in _AZURE_BAD_NAMES:
        number = errno.ENOENT  # No container has such a name.
    if isinstance(error, OSError) and (number is None or type(error) is not OSError):
        return error
    message = str(error).partition("\nRequestId:")[0]  # Azure adds the whole reply.
    text = hide_credentials(" ".join(message.split()))
    return OSError(f"{type(error).__name__}: {text}") if number is None else OSError(number, text)
