"""Downloads, installs and caches a node's runtime environments.

Role: shell, under the reactor's lock. An `Environment` is a driver's packed specification (`ftray/runtime_env.py`). It
is ready when all its *parts* are in `<session>/environments`: its unpacked packages, and the installation of its `pip`
or `uv` field. Workers get its locally resolved form (`resolved`).

Rules:
- Each part is built by one task, however many wait for it. An installer is stopped when nobody waits for it.
- Environments are reference-counted (`hold`, `drop`) by clients' scheduling classes, actors, and workers that have
  applied them. Unused parts are evicted, least recently used first, when the total exceeds `environment_bytes_max`.
- A failure goes to the current waiters and is not cached: a later request retries.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, TypeVar, cast

import msgspec
import trio

from ftray import system
from ftray.gcs.client import GcsClient
from ftray.gcs.state.namespaces import PACKAGES
from ftray.gcs.state.tables import KvRecord, Table, kv_key
from ftray.hash_seed import SEED_VARIABLE, parse_seed
from ftray.raylet.base.services import Services
from ftray.raylet.runtime_envs.installations import InstallRequest, InstallResult, installation_key, run_installer
from ftray.raylet.runtime_envs.packages import Manifest, PackageError, chunk_key, unpack
from ftray.runtime_env import PACKAGE_URI, RuntimeEnv, decode, encode, expand, for_viewers, key_of, redacted
from ftray.session.folders import remove_tree
from ftray.wire.reactor import Reactor, Timer

log = logging.getLogger("ftray.raylet")

INSTALLERS_MAX = 8
"""More installations wait for their turn."""

Done = Callable[[str], None]
"""Gets "" on success, or else the error."""


class Part:
    """A cached folder."""

    __slots__ = ("bytes", "folder", "name", "ready", "users", "waiters")

    def __init__(self, name: str, folder: str) -> None:
        self.name = name
        self.folder = folder
        self.ready = False
        self.bytes = 0
        """The part's size; for a package, the packed size as an estimate."""
        self.users = 0
        """The number of held environments that use it."""
        self.waiters: list[Done] = []


class Installation(Part):
    """A virtual environment with the packages of a `pip` or `uv` field. `folder` is that of the latest attempt."""

    __slots__ = ("attempt", "needs_working_dir")

    def __init__(self, name: str, needs_working_dir: bool) -> None:
        super().__init__(name, "")
        self.needs_working_dir = needs_working_dir
        self.attempt: trio.CancelScope | None = None


class Package(Part):
    """An uploaded folder or archive, named by its URI."""

    __slots__ = ("digest", "suffix")

    def __init__(self, uri: str, root: str) -> None:
        match = PACKAGE_URI.fullmatch(uri)
        assert match is not None
        super().__init__(uri, os.path.join(root, match[1]))
        self.digest = bytes.fromhex(match[1])
        self.suffix = match[2]

    def import_paths(self) -> list[str]:
        """The package's import paths, including the parts of a wheel that an installer would move."""
        found = [self.folder]
        if self.suffix == "whl":
            for name in sorted(os.listdir(self.folder)):
                if name.endswith(".data"):
                    parts = [os.path.join(self.folder, name, kind) for kind in ("purelib", "platlib")]
                    found += [part for part in parts if os.path.isdir(part)]
        return found


P = TypeVar("P", bound=Part)


class Environment:
    """One runtime environment, shared by all equal specifications."""

    __slots__ = (
        "creation_ms", "deaths", "env", "error", "users", "installation", "key", "packages", "parts", "preparing",
        "python", "resolved", "text", "timeout_ms", "timeouts_ms", "hash_seed",
    )  # fmt: skip

    def __init__(
        self,
        key: str,
        env: RuntimeEnv,
        packages: list[Package],
        installation: Installation | None,
        hash_seed: int | None,
    ) -> None:
        self.key = key
        self.env = env
        self.text = encode(env)
        self.timeouts_ms: dict[str, float] = {}
        """The equivalent texts that have named it, each with its setup timeout."""
        self.timeout_ms = 0.0
        """The longest of these, for a worker's setup."""
        self.packages = {package.name: package for package in packages}
        self.installation = installation
        self.parts: list[Part] = [*packages, installation] if installation else [*packages]
        self.resolved = ""
        """The form sent to workers; empty until ready."""
        self.hash_seed = hash_seed
        """The hash seed of its workers, if it is not the cluster's."""
        self.python = "" if hash_seed is None else sys.executable
        """The interpreter that its workers execute, once it is ready. Empty if they are only forked."""
        self.users = 0
        self.deaths = 0
        """Consecutive workers that died while applying it."""
        self.preparing = 0
        self.error = ""
        self.creation_ms = 0.0
        if not self.parts:
            self.resolve()

    @property
    def working_dir(self) -> str:
        return self.packages[self.env["working_dir"]].folder if "working_dir" in self.env else ""

    def resolve(self) -> None:
        paths = [path for uri in self.env.get("py_modules", ()) for path in self.packages[uri].import_paths()]
        self.resolved = json.dumps({"environment": self.text, "paths": paths, "working_dir": self.working_dir})
        if self.installation is not None:
            self.python = os.path.join(self.installation.folder, "bin", "python")

    def row(self, is_viewer: bool) -> dict[str, Any]:
        state = "READY" if self.resolved else "CREATING" if self.preparing or not self.error else "FAILED"
        return {
            "runtime_env": for_viewers(self.env) if is_viewer else redacted(self.env),
            "success": bool(self.resolved),
            "state": state,
            "ref_cnt": self.users,
            "creation_time_ms": None if state == "CREATING" else self.creation_ms,
            "error": self.error if state == "FAILED" else None,
            "size_bytes": sum(part.bytes for part in self.parts),
        }


class Environments:
    def __init__(self, reactor: Reactor, services: Services, gcs: GcsClient, session_dir: str) -> None:
        self._reactor = reactor
        self._services = services
        self._gcs = gcs
        self.by_key: dict[str, Environment] = {}
        self.root = os.path.join(session_dir, "environments")
        self._parts: OrderedDict[str, Part] = OrderedDict()
        """Least recently used first."""
        self._by_text: dict[str, Environment] = {}
        self._bytes = 0
        """The total size of ready parts."""
        self._installers = trio.CapacityLimiter(INSTALLERS_MAX)

    def rows(self, is_viewer: bool = False) -> list[dict[str, Any]]:
        """The environments in use, without credentials, for listings."""
        return [environment.row(is_viewer) for environment in self.by_key.values()]

    # --- reference counts ---------------------------------------------------------------------------------------------

    def hold(self, text: str) -> Environment:
        """Holds the environment for this text until `drop`. Raises ValueError with a message for the user."""
        environment = self._by_text.get(text)
        if environment is None:
            environment = self._make(text)
        environment.users += 1
        if environment.users == 1:
            for part in environment.parts:
                part.users += 1
        return environment

    def retain(self, environment: Environment) -> None:
        environment.users += 1

    def drop(self, environment: Environment) -> None:
        environment.users -= 1
        if environment.users:
            return
        del self.by_key[environment.key]
        for text in environment.timeouts_ms:
            del self._by_text[text]
        for part in environment.parts:
            self._parts.move_to_end(part.name)
            part.users -= 1
            if part.users or part.ready:
                continue
            if isinstance(part, Installation):
                self._on_built(part, "nothing needs it any more", 0)
            elif not part.waiters:
                del self._parts[part.name]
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
            hash_seed = self._own_hash_seed(env)
            installation = self._cached(Installation(*installation_key(env))) if env.installer else None
            packages = [self._cached(Package(uri, self.root)) for uri in dict.fromkeys(env.uris)]
            environment = self.by_key[key] = Environment(key, env, packages, installation, hash_seed)
        self._by_text[text] = environment
        environment.timeouts_ms[text] = env.setup_timeout_s * 1000.0
        environment.timeout_ms = max(environment.timeouts_ms.values())
        return environment

    def _own_hash_seed(self, env: RuntimeEnv) -> int | None:
        """Returns the environment's hash seed if it needs new interpreters. Raises ValueError."""
        of_cluster = self._reactor.config.hash_seed
        seed = parse_seed(expand(env.env_vars(), os.environ).get(SEED_VARIABLE), of_cluster)
        return seed if seed != of_cluster and system.owns_interpreter else None

    def _cached(self, part: P) -> P:
        """The known part of this name, or else this one."""
        return cast(P, self._parts.setdefault(part.name, part))

    def _evict(self) -> None:
        """Evicts unused parts while the total exceeds the limit."""
        limit = self._reactor.config.environment_bytes_max
        if self._bytes <= limit:
            return
        for part in [each for each in self._parts.values() if each.ready and not each.users]:
            del self._parts[part.name]
            self._bytes -= part.bytes
            old = f"{part.folder}.old-{os.urandom(4).hex()}"  # it may be needed again during removal
            try:
                os.rename(part.folder, old)
            except OSError as error:
                log.error("cannot remove %s: %s", part.folder, error)
                continue
            self._services.start(self._services.in_thread_when_possible, remove_tree, old)
            if self._bytes <= limit:
                return

    # --- preparation --------------------------------------------------------------------------------------------------

    def prepare(self, environment: Environment, text: str, done: Done) -> None:
        """Builds the missing parts and calls `done`, at once if all are ready. `text` is the one that was held."""
        if environment.resolved:
            done("")
            return
        waiting = set(environment.packages)
        installation = environment.installation
        began_ms = self._reactor.now_ms()
        timeout_ms = environment.timeouts_ms[text]
        finished = False
        environment.preparing += 1

        def finish(error: str) -> None:
            nonlocal finished
            if finished:
                return
            finished = True
            if timer is not None:
                timer.cancel()
            environment.preparing -= 1
            if not environment.resolved:
                environment.error, environment.creation_ms = error, self._reactor.now_ms() - began_ms
                if not error:
                    environment.resolve()
            done(error)

        def on_package(uri: str, error: str) -> None:
            waiting.discard(uri)
            if error or (not waiting and (installation is None or not environment.users)):
                finish(error or ("" if environment.users else "nothing needs it any more"))
            elif not waiting and not finished:
                self._install(environment, finish)

        def on_timeout() -> None:
            if installation is not None and finish in installation.waiters:
                installation.waiters.remove(finish)
                if not installation.waiters:
                    self._stop_installer(installation)
            what = "here" if waiting else "installed"
            finish(f"its packages were not {what} within {timeout_ms / 1000:g} s (setup_timeout_seconds)")

        timer: Timer | None = None
        if timeout_ms != float("inf"):
            timer = self._reactor.call_later(timeout_ms, on_timeout)
        if not waiting:
            self._install(environment, finish)
        for package in environment.packages.values():
            self._fetch(package, functools.partial(on_package, package.name))

    def _on_built(self, part: Part, error: str, size_bytes: int) -> None:
        waiters, part.waiters = part.waiters, []
        if isinstance(part, Installation):
            self._stop_installer(part)
        if not error:
            part.ready = True
            part.bytes = size_bytes
            self._bytes += size_bytes
        for done in waiters:
            done(error)
        if not part.users and not part.ready and self._parts.get(part.name) is part:
            del self._parts[part.name]
        self._evict()

    # --- installations ------------------------------------------------------------------------------------------------

    def _install(self, environment: Environment, done: Done) -> None:
        installation = environment.installation
        env = environment.env
        assert installation is not None
        if installation.ready:
            done("")
            return
        installation.waiters.append(done)
        if installation.attempt is None:
            installation.folder = os.path.join(self.root, f"python-{installation.name}-{os.urandom(4).hex()}")
            working_dir = environment.working_dir if installation.needs_working_dir else ""
            request = InstallRequest(
                env.installer, env[env.installer], env.env_vars(), installation.folder, working_dir
            )
            installation.attempt = trio.CancelScope()
            self._services.start(self._run_installer, installation, installation.attempt, request)

    def _stop_installer(self, installation: Installation) -> None:
        if installation.attempt is not None:
            installation.attempt.cancel()
            installation.attempt = None

    async def _run_installer(
        self, installation: Installation, attempt: trio.CancelScope, request: InstallRequest
    ) -> None:
        result = InstallResult("it was stopped")
        with attempt:
            async with self._installers:
                log.info("installing %s packages into %s", request.tool, request.folder)
                result = await run_installer(request)
        current = installation.attempt is attempt
        if current:
            error = result.error and f"its {request.tool!r} packages could not be installed: {result.error}"
            with self._services.locked():
                self._on_built(installation, error, result.size_bytes)
        if result.error or not current:
            await self._services.in_thread_when_possible(remove_tree, request.folder)

    # --- packages -----------------------------------------------------------------------------------------------------

    def _fetch(self, package: Package, done: Done) -> None:
        if package.ready:
            done("")
            return
        package.waiters.append(done)
        if len(package.waiters) == 1:
            self._services.start(self._download_and_unpack, package)

    async def _download_and_unpack(self, package: Package) -> None:
        error = ""
        size_bytes = 0
        try:
            chunks = await self._download(package.digest)
            size_bytes = sum(map(len, chunks))
            await self._services.in_thread_when_possible(self._unpack, package, chunks)
        except (PackageError, OSError) as problem:
            error = str(problem)
        except Exception as problem:
            error = f"{type(problem).__name__}: {problem}"
        await trio.lowlevel.checkpoint_if_cancelled()
        if error:
            error = f"package {package.name}: {error}"
            log.error("%s", error)
        with self._services.locked():
            self._on_built(package, error, size_bytes)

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
                Table.KV,
                kv_key(PACKAGES, key),
                reply.send_nowait,
                immutable=True,
                on_error=lambda code, text: reply.send_nowait(PackageError(f"it can't be read from the GCS: {text}")),
            )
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
