"""Downloads, installs and caches a node's runtime environments.

Role: shell, under the reactor's lock. An `Environment` is a driver's packed specification (`ftray/runtime_env.py`). It
is ready when all its *parts* are in `<session>/environments`: its unpacked packages, and the installation of its
project and its `pip` or `uv` field. Jobs share these, but work in copies of their own (`job_folders.py`). Workers get
its locally resolved form (`resolved`).

    plan (`plans.py`) ──► download and unpack ──► copy for the job ──► install ──► resolved

Rules:
- Each part is built by one task, however many wait for it. An installer is stopped when nobody waits for it.
- Environments are reference-counted (`hold`, `drop`) by clients' scheduling classes, actors, and workers that have
  applied them. Unused parts are evicted, least recently used first, when the total exceeds `environment_bytes_max`.
- A failure goes to the current waiters and is not cached: a later request retries.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, cast

import msgspec
import trio

from ftray.base import system
from ftray.base.hash_seed import SEED_VARIABLE, parse_seed
from ftray.base.requirements import sent_files
from ftray.base.wire.reactor import Reactor, Timer
from ftray.gcs.client import GcsClient
from ftray.gcs.state.namespaces import PACKAGES
from ftray.gcs.state.tables import KvRecord, Table, kv_key
from ftray.raylet.base.services import Services
from ftray.raylet.base.viewer_masks import ViewerMasks
from ftray.raylet.runtime_envs.installations import InstallRequest, InstallResult, run_installer
from ftray.raylet.runtime_envs.job_folders import JobFolder, JobFolders
from ftray.raylet.runtime_envs.packages import Manifest, PackageError, chunk_key, unpack
from ftray.raylet.runtime_envs.plans import Plan, plan_for
from ftray.raylet.runtime_envs.project_description import project_of
from ftray.raylet.session.folders import remove_tree
from ftray.runtime_env import (
    FILES_OWNER_VARIABLE,
    FOR_NODES,
    PACKAGE_URI,
    PROJECT_VARIABLE,
    RuntimeEnv,
    decode,
    encode,
    expand,
    for_viewers,
    key_of,
    redacted,
    without_variables,
)

log = logging.getLogger("ftray.raylet")

INSTALLERS_MAX = 8
"""More installations wait for their turn."""

Done = Callable[[str], None]
"""Gets "" on success, or else the error."""


class Part(msgspec.Struct, eq=False, kw_only=True):
    """A cached folder."""

    name: str
    folder: str = ""
    ready: bool = False
    size_bytes: int = 0
    """For a package, the packed size as an estimate."""
    users: int = 0
    """The number of held environments that use it."""
    waiters: list[Done] = []


class Installation(Part):
    """A virtual environment with a project's or a field's packages. `folder` is that of the latest attempt."""

    attempt: trio.CancelScope | None = None


class Package(Part):
    """An uploaded folder or archive, named by its URI."""

    digest: bytes
    suffix: str

    @classmethod
    def at(cls, uri: str, root: str) -> Package:
        match = PACKAGE_URI.fullmatch(uri)
        assert match is not None
        return cls(bytes.fromhex(match[1]), match[2], name=uri, folder=os.path.join(root, match[1]))

    def import_paths(self, folder: str) -> list[str]:
        """The import paths of the package or its copy, with the parts of a wheel that an installer would move."""
        found = [folder]
        if self.suffix == "whl":
            for name in sorted(os.listdir(self.folder)):
                if name.endswith(".data"):
                    parts = [os.path.join(self.folder, name, kind) for kind in ("purelib", "platlib")]
                    found += [part for part in parts if os.path.isdir(part)]
        return found


class Environment:
    """One runtime environment, shared by equal specifications. One with files or packages belongs to one job."""

    __slots__ = (
        "creation_ms", "deaths", "env", "error", "users", "installation", "key", "packages", "parts", "preparing",
        "python", "resolved", "text", "timeout_ms", "timeouts_ms", "hash_seed", "job_id", "job_folder", "plan",
        "plan_waiters",
    )  # fmt: skip

    def __init__(self, key: str, env: RuntimeEnv, job_id: bytes, hash_seed: int | None) -> None:
        self.key = key
        self.job_id = job_id
        """Empty if all jobs share it."""
        self.env = env
        self.text = encode(env)
        self.timeouts_ms: dict[str, float] = {}
        """The equivalent texts that have named it, each with its setup timeout."""
        self.timeout_ms = 0.0
        """The longest of these, for a worker's setup."""
        self.plan = Plan(env)
        self.plan_waiters: list[Done] = []
        self.packages: dict[str, Package] = {}
        self.installation: Installation | None = None
        self.parts: list[Part] = []
        self.job_folder: JobFolder | None = None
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
        if not _needs_plan(env):
            self.resolve()

    def resolve(self) -> None:
        """Raises ValueError."""
        plan = self.plan
        folders = {uri: package.folder for uri, package in self.packages.items()}
        if self.job_folder is not None:
            folders |= {uri: os.path.join(self.job_folder.path, self.packages[uri].digest.hex()) for uri in plan.copies}
        resolved = {
            "environment": self.text,
            "paths": [path for uri in self.env.py_modules() for path in self.packages[uri].import_paths(folders[uri])],
            "working_dir": folders.get(self.env.working_dir(), ""),
            "has_own_python": bool(plan.command),
            **plan.for_workers(folders),
        }
        if self.installation is not None:
            self.python = os.path.join(self.installation.folder, "bin", "python")
        if plan.command:
            self.python = plan.launch_command(self.python or sys.executable, folders.get(plan.start[0], "")).encode()
        self.resolved = json.dumps(resolved)

    def row(self, is_viewer: bool) -> dict[str, Any]:
        state = "READY" if self.resolved else "CREATING" if self.preparing or not self.error else "FAILED"
        env = without_variables(self.env, FOR_NODES)
        return {
            "runtime_env": for_viewers(env) if is_viewer else redacted(env),
            "success": bool(self.resolved),
            "state": state,
            "ref_cnt": self.users,
            "creation_time_ms": None if state == "CREATING" else self.creation_ms,
            "error": self.error if state == "FAILED" else None,
            "size_bytes": sum(part.size_bytes for part in self.parts),
        }


def _needs_plan(env: RuntimeEnv) -> bool:
    return bool(env.uris or env.installer) or PROJECT_VARIABLE in env.env_vars()


class Environments:
    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        gcs: GcsClient,
        session_dir: str,
        job_folders: JobFolders,
        masks: ViewerMasks,
    ) -> None:
        self._job_folders = job_folders
        self._reactor = reactor
        self._services = services
        self._gcs = gcs
        self._masks = masks
        self.by_key: dict[str, Environment] = {}
        self.root = os.path.join(session_dir, "environments")
        self._parts: OrderedDict[str, Part] = OrderedDict()
        """Least recently used first."""
        self._by_text: dict[tuple[str, bytes], Environment] = {}
        self._bytes = 0
        """The total size of ready parts."""
        self._installers = trio.CapacityLimiter(INSTALLERS_MAX)

    def rows(self, is_viewer: bool = False) -> list[dict[str, Any]]:
        """The environments in use, without credentials, for listings."""
        return [environment.row(is_viewer) for environment in self.by_key.values()]

    # --- reference counts ---------------------------------------------------------------------------------------------

    def hold(self, text: str, job_id: bytes) -> Environment:
        """Holds the environment for this text until `drop`. Raises ValueError with a message for the user."""
        environment = self._by_text.get((text, b"")) or self._by_text.get((text, job_id)) or self._make(text, job_id)
        environment.users += 1
        return environment

    def retain(self, environment: Environment) -> None:
        environment.users += 1

    def drop(self, environment: Environment) -> None:
        environment.users -= 1
        if environment.users:
            return
        del self.by_key[environment.key]
        for text in environment.timeouts_ms:
            del self._by_text[text, environment.job_id]
        if environment.job_folder is not None:
            self._job_folders.drop(environment.job_folder)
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

    def _make(self, text: str, job_id: bytes) -> Environment:
        try:
            env = decode(text)
            job_id = job_id if _needs_plan(env) else b""
            key = key_of(env) + job_id.hex()
        except Exception as error:
            raise ValueError(f"the runtime environment is not understood here: {error}") from None
        environment = self.by_key.get(key)
        if environment is None:
            modules = [("py_modules", value) for value in env.get("py_modules", ())]
            for field, value in (("working_dir", env.get("working_dir")), *modules):
                if value is not None and (not isinstance(value, str) or PACKAGE_URI.fullmatch(value) is None):
                    raise ValueError(f"{field} {value!r} of the runtime environment is not packed")
            if not re.fullmatch("([0-9a-f]{32})?", env.env_vars().get(FILES_OWNER_VARIABLE, "")):
                raise ValueError(f"{FILES_OWNER_VARIABLE} is ftray's own: remove it from the runtime environment")
            environment = self.by_key[key] = Environment(key, env, job_id, self._own_hash_seed(env))
            self._masks.report(expand(env.env_vars(), os.environ))
        self._by_text[text, job_id] = environment
        environment.timeouts_ms[text] = env.setup_timeout_s * 1000.0
        environment.timeout_ms = max(environment.timeouts_ms.values())
        return environment

    def _own_hash_seed(self, env: RuntimeEnv) -> int | None:
        """Returns the environment's hash seed if it needs new interpreters. Raises ValueError."""
        of_cluster = self._reactor.config.hash_seed
        seed = parse_seed(expand(env.env_vars(), os.environ).get(SEED_VARIABLE), of_cluster)
        return seed if seed != of_cluster and system.owns_interpreter else None

    def _cached[P: Part](self, part: P) -> P:
        """The known part of this name, or else this one."""
        return cast(P, self._parts.setdefault(part.name, part))

    def _evict(self) -> None:
        """Evicts unused parts while the total exceeds the limit."""
        limit = self._reactor.config.environment_bytes_max
        if self._bytes <= limit:
            return
        for part in [each for each in self._parts.values() if each.ready and not each.users]:
            del self._parts[part.name]
            self._bytes -= part.size_bytes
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
        steps = [self._plan, self._fetch_all, self._copy, self._install]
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
                try:
                    if not error:
                        environment.resolve()
                except (OSError, ValueError) as problem:
                    error = str(problem)
                environment.error = error
                environment.creation_ms = self._reactor.now_ms() - began_ms
            done(error)

        def advance(error: str) -> None:
            if error or not environment.users:
                finish(error or "nothing needs it any more")
            elif not steps:
                finish("")
            elif not finished:
                steps.pop(0)(environment, advance)

        def on_timeout() -> None:
            installation = environment.installation
            if installation is not None and advance in installation.waiters:
                installation.waiters.remove(advance)
                if not installation.waiters:
                    self._stop_installer(installation)
            what = "here" if steps else "installed"
            finish(f"its packages were not {what} within {timeout_ms / 1000:g} s (setup_timeout_seconds)")

        timer: Timer | None = None
        if timeout_ms != float("inf"):
            timer = self._reactor.call_later(timeout_ms, on_timeout)
        advance("")

    def _plan(self, environment: Environment, done: Done) -> None:
        """A plan reads the project's folders, so all who wait for it share one."""

        async def make_plan() -> None:
            error = ""
            try:
                uris = [each.listing for each in project_of(environment.env).folders if each.listing]
                listings = {uri: b"".join(await self._download(Package.at(uri, "").digest)) for uri in uris}
                plan = await self._services.in_thread_when_possible(plan_for, environment.env, listings)
            except ValueError as problem:
                error = str(problem)
            with self._services.locked():
                if not error and environment.users and not environment.resolved:
                    self._hold_parts(environment, plan)
                waiters, environment.plan_waiters = environment.plan_waiters, []
                for waiter in waiters:
                    waiter(error)

        if environment.parts:
            done("")
            return
        environment.plan_waiters.append(done)
        if len(environment.plan_waiters) == 1:
            self._services.start(make_plan)

    def _hold_parts(self, environment: Environment, plan: Plan) -> None:
        environment.plan = plan
        environment.packages = {uri: self._cached(Package.at(uri, self.root)) for uri in plan.uris}
        environment.parts = list(environment.packages.values())
        if plan.installation:
            environment.installation = self._cached(Installation(name=plan.installation))
            environment.parts.append(environment.installation)
        for part in environment.parts:
            part.users += 1
        if plan.copies:
            owner = plan.env.env_vars().get(FILES_OWNER_VARIABLE) or environment.job_id.hex() or environment.key
            environment.job_folder = self._job_folders.hold(owner, environment.job_id)

    def _fetch_all(self, environment: Environment, done: Done) -> None:
        missing = len(environment.packages)

        def on_package(error: str) -> None:
            nonlocal missing
            missing -= 1
            if error or not missing:
                done(error)

        if not missing:
            done("")
        for package in environment.packages.values():
            self._fetch(package, on_package)

    def _copy(self, environment: Environment, done: Done) -> None:
        if environment.job_folder is None:
            done("")
        else:
            sources = [environment.packages[uri].folder for uri in environment.plan.copies]
            self._services.start(self._job_folders.copy, environment.job_folder, sources, done)

    def _on_built(self, part: Part, error: str, size_bytes: int) -> None:
        waiters, part.waiters = part.waiters, []
        if isinstance(part, Installation):
            self._stop_installer(part)
        if not error:
            part.ready = True
            part.size_bytes = size_bytes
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
        if installation is None or installation.ready:
            done("")
            return
        installation.waiters.append(done)
        if installation.attempt is None:
            installation.folder = os.path.join(self.root, f"python-{installation.name}-{os.urandom(4).hex()}")
            plan = environment.plan
            field = env.get(env.installer, {})
            folders = {uri: package.folder for uri, package in environment.packages.items()}
            request = InstallRequest(
                env.installer,
                field,
                without_variables(env, FOR_NODES).env_vars(),
                installation.folder,
                working_dir=folders[env["working_dir"]] if plan.installs_from_working_dir else "",
                sent={name: folders[uri] for name, uri in sent_files(field).items() if uri in folders},
                recipe=folders.get(plan.recipe, ""),
                linked_sites=plan.linked_sites,
                is_isolated=plan.is_isolated,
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
                log.info("installing %s packages into %s", request.tool or "a project's", request.folder)
                result = await run_installer(request)
        current = installation.attempt is attempt
        if current:
            whose = repr(request.tool) if request.tool else "project's"
            error = result.error and f"its {whose} packages could not be installed: {result.error}"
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
