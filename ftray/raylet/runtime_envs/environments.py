"""Downloads, unpacks and caches a node's runtime environments.

Role: shell, under the reactor's lock. An `Environment` is a driver's packed specification (`ftray/runtime_env.py`). It
is ready when all its packages are unpacked in `<session>/environments`. Workers get its locally resolved form
(`resolved`).

Rules:
- Each package is installed by one task, which unpacks it in a thread.
- Environments are reference-counted (`hold`, `drop`) by clients' scheduling classes, actors, and workers that have
  applied them. Unused packages are evicted, least recently used first, when the total exceeds `environment_bytes_max`.
- A failure goes to the current waiters and is not cached: a later request retries.
"""

from __future__ import annotations

import functools
import json
import logging
import os
from collections import OrderedDict
from collections.abc import Callable

import msgspec
import trio

from ftray.gcs.client import GcsClient
from ftray.gcs.state.packages import PACKAGES
from ftray.gcs.state.tables import KvRecord, Table, kv_key
from ftray.raylet.base.services import Services
from ftray.raylet.runtime_envs.packages import Manifest, PackageError, chunk_key, unpack
from ftray.runtime_env import PACKAGE_URI, RuntimeEnv, decode, encode, key_of
from ftray.session.folders import remove_tree
from ftray.wire.reactor import Reactor, Timer

log = logging.getLogger("ftray.raylet")

Done = Callable[[str], None]
"""Gets "" on success, or else the error."""


class Package:
    """One package on this node."""

    __slots__ = ("bytes", "digest", "folder", "ready", "suffix", "uri", "users", "waiters")

    def __init__(self, uri: str, root: str) -> None:
        match = PACKAGE_URI.fullmatch(uri)
        assert match is not None
        self.uri = uri
        self.digest = bytes.fromhex(match[1])
        self.suffix = match[2]
        self.folder = os.path.join(root, match[1])
        self.ready = False
        self.bytes = 0
        """Its packed size, as an estimate."""
        self.users = 0
        """The number of held environments that use it."""
        self.waiters: list[Done] = []

    def import_paths(self) -> list[str]:
        """The package's import paths, including the parts of a wheel that an installer would move."""
        found = [self.folder]
        if self.suffix == "whl":
            for name in sorted(os.listdir(self.folder)):
                if name.endswith(".data"):
                    parts = [os.path.join(self.folder, name, kind) for kind in ("purelib", "platlib")]
                    found += [part for part in parts if os.path.isdir(part)]
        return found


class Environment:
    """One runtime environment, shared by all equal specifications."""

    __slots__ = ("deaths", "env", "holders", "key", "packages", "resolved", "text", "texts", "timeout_ms")

    def __init__(self, key: str, text: str, env: RuntimeEnv, packages: list[Package]) -> None:
        self.key = key
        self.text = text
        self.texts: list[str] = []
        """The equivalent texts that have named it."""
        self.env = env
        self.packages = packages
        self.timeout_ms = env.setup_timeout_s * 1000.0
        self.resolved = "" if packages else _resolve(text, env, [])
        """The form sent to workers; empty until ready."""
        self.holders = 0
        self.deaths = 0
        """Consecutive workers that died while applying it."""


def _resolve(text: str, env: RuntimeEnv, packages: list[Package]) -> str:
    by_uri = {package.uri: package for package in packages}
    paths = [path for uri in env.get("py_modules", ()) for path in by_uri[uri].import_paths()]
    folder = by_uri[env["working_dir"]].folder if "working_dir" in env else ""
    return json.dumps({"environment": text, "paths": paths, "working_dir": folder})


class Environments:
    """The node's cache of runtime environments and their packages."""

    def __init__(self, reactor: Reactor, services: Services, gcs: GcsClient, session_dir: str) -> None:
        self._reactor, self._services, self._gcs = reactor, services, gcs
        self.by_key: dict[str, Environment] = {}
        self.packages: OrderedDict[str, Package] = OrderedDict()
        """Least recently used first."""
        self.root = os.path.join(session_dir, "environments")
        self._by_text: dict[str, Environment] = {}
        self._bytes = 0
        """The total size of ready packages."""

    # --- reference counts ---------------------------------------------------------------------------------------------

    def hold(self, text: str) -> Environment:
        """Holds the environment for this text until `drop`. Raises ValueError with a message for the user."""
        environment = self._by_text.get(text)
        if environment is None:
            environment = self._make(text)
        environment.holders += 1
        if environment.holders == 1:
            for package in environment.packages:
                package.users += 1
        return environment

    def retain(self, environment: Environment) -> None:
        """Adds a holder."""
        environment.holders += 1

    def drop(self, environment: Environment) -> None:
        """Removes a holder."""
        environment.holders -= 1
        if environment.holders:
            return
        del self.by_key[environment.key]
        for text in environment.texts:
            del self._by_text[text]
        for package in environment.packages:
            package.users -= 1
            if not package.users and not package.ready and not package.waiters:
                del self.packages[package.uri]
        self._evict()

    def _make(self, text: str) -> Environment:
        try:
            env = decode(text)
            key = key_of(env)
        except Exception as error:
            raise ValueError(f"the runtime environment is not understood here: {error}") from None
        environment = self.by_key.get(key)
        if environment is None:
            modules = [("py_modules", value) for value in env.get("py_modules", ())]
            for field, value in (("working_dir", env.get("working_dir")), *modules):
                if value is not None and (not isinstance(value, str) or PACKAGE_URI.fullmatch(value) is None):
                    raise ValueError(f"{field} {value!r} of the runtime environment is not packed")
            packages = [self._package(uri) for uri in dict.fromkeys(env.uris)]
            environment = self.by_key[key] = Environment(key, encode(env), env, packages)
        self._by_text[text] = environment
        environment.texts.append(text)
        return environment

    def _package(self, uri: str) -> Package:
        package = self.packages.get(uri)
        if package is None:
            package = self.packages[uri] = Package(uri, self.root)
        self.packages.move_to_end(uri)
        return package

    def _evict(self) -> None:
        """Evicts unused packages while the total exceeds the limit."""
        limit = self._reactor.config.environment_bytes_max
        if self._bytes <= limit:
            return
        for package in [each for each in self.packages.values() if each.ready and not each.users]:
            del self.packages[package.uri]
            self._bytes -= package.bytes
            old = f"{package.folder}.old-{os.urandom(4).hex()}"  # it may be needed again during removal
            try:
                os.rename(package.folder, old)
            except OSError as error:
                log.error("cannot remove %s: %s", package.folder, error)
                continue
            self._services.start(self._services.in_thread_when_possible, remove_tree, old)
            if self._bytes <= limit:
                return

    # --- preparation --------------------------------------------------------------------------------------------------

    def prepare(self, environment: Environment, done: Done) -> None:
        """Fetches the packages and calls `done`, at once if they are ready."""
        if environment.resolved:
            done("")
            return
        waiting = {package.uri for package in environment.packages}
        finished = False

        def finish(error: str) -> None:
            nonlocal finished
            if finished:
                return
            finished = True
            if timer is not None:
                timer.cancel()
            if not error and not environment.resolved:
                environment.resolved = _resolve(environment.text, environment.env, environment.packages)
            done(error)

        def one_done(uri: str, error: str) -> None:
            waiting.discard(uri)
            if error or not waiting:
                finish(error)

        timer: Timer | None = None
        if environment.timeout_ms != float("inf"):
            text = f"its packages were not here within {environment.timeout_ms / 1000:g} s (setup_timeout_seconds)"
            timer = self._reactor.call_later(environment.timeout_ms, lambda: finish(text))
        for package in environment.packages:
            self._fetch(package, functools.partial(one_done, package.uri))

    def _fetch(self, package: Package, done: Done) -> None:
        if package.ready:
            done("")
            return
        package.waiters.append(done)
        if len(package.waiters) == 1:
            self._services.start(self._install, package)

    def _on_installed(self, package: Package, error: str, size_bytes: int) -> None:
        waiters, package.waiters = package.waiters, []
        if error:
            error = f"package {package.uri}: {error}"
            log.error("%s", error)
        else:
            package.ready, package.bytes = True, size_bytes
            self._bytes += size_bytes
        for done in waiters:
            done(error)
        if not package.users and not package.ready:
            self.packages.pop(package.uri, None)
        self._evict()

    async def _install(self, package: Package) -> None:
        error, size_bytes = "", 0
        try:
            chunks = await self._download(package.digest)
            size_bytes = sum(map(len, chunks))
            await self._services.in_thread_when_possible(self._unpack, package, chunks)
        except (PackageError, OSError) as problem:
            error = str(problem)
        except Exception as problem:
            error = f"{type(problem).__name__}: {problem}"
        await trio.lowlevel.checkpoint_if_cancelled()
        with self._services.locked():
            self._on_installed(package, error, size_bytes)

    async def _download(self, digest: bytes) -> list[bytes]:
        """Reads a package's chunks from the GCS. Raises PackageError."""
        value = await self._read(digest)
        if value is None:
            raise PackageError("it is not in this cluster (a package is known only to the cluster it was uploaded to)")
        try:
            manifest = msgspec.msgpack.decode(value, type=Manifest)
            if manifest.chunk_bytes < 1 or manifest.size_bytes < 0:
                raise ValueError("sizes below zero")
        except ValueError as error:
            raise PackageError(f"it is damaged: its manifest can't be read ({error})") from None
        limit = self._reactor.config.package_bytes_max
        if manifest.size_bytes > limit:
            raise PackageError(f"it has {manifest.size_bytes:,} bytes, over the limit of {limit:,} (package_bytes_max)")
        chunks = []
        for number in range(manifest.chunks):
            value = await self._read(chunk_key(digest, number))
            if value is None or len(value) > manifest.chunk_bytes:
                raise PackageError(f"it is damaged: part {number + 1} of {manifest.chunks} is missing")
            chunks.append(value)
        return chunks

    async def _read(self, key: bytes) -> bytes | None:
        reply, replies = trio.open_memory_channel[object](1)
        with self._services.locked():
            self._gcs.read(
                Table.KV, kv_key(PACKAGES, key), reply.send_nowait, immutable=True,
                on_error=lambda code, text: reply.send_nowait(PackageError(f"it can't be read from the GCS: {text}")),
            )  # fmt: skip
        record = await replies.receive()
        if isinstance(record, PackageError):
            raise record
        return record.value if isinstance(record, KvRecord) else None

    def _unpack(self, package: Package, chunks: list[bytes]) -> None:
        """Runs in a thread."""
        os.makedirs(self.root, mode=0o700, exist_ok=True)
        if not os.path.isdir(package.folder):
            bytes_max = self._reactor.config.package_bytes_max
            unpack(b"".join(chunks), package.digest, package.folder, bytes_max, lambda: self._services.stopping)
