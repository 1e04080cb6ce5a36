"""Describes the packages that uv has installed for this program, so that a node can install the same.

Role: shell, in drivers, on any operating system. What is installed decides the versions, since the driver runs it. The
lock file adds indexes, hashes and the packages of other platforms.

Rule: a package that comes from this machine is sent as a wheel, so nodes build nothing of the user's.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sysconfig
import tomllib

import msgspec
from msgspec.structs import replace

from ftray.base.requirements import normal_name
from ftray.base.token_variables import child_environment
from ftray.driver.projects.discovery import LOCK_FILE
from ftray.driver.projects.indexes import Index, configured_indexes, index_at
from ftray.driver.projects.installed import (
    OF_THE_NODE,
    Distribution,
    Files,
    archive_of,
    distributions,
    names_in,
    read_text,
)
from ftray.driver.projects.locks import Lock, Locked, changed_requirements
from ftray.exceptions import RuntimeEnvSetupError
from ftray.raylet.runtime_envs.pins import PINS_FILE, Pin, Pins
from ftray.raylet.runtime_envs.project_description import TURN_OFF

CHECK_TIMEOUT_S = 30.0


def read_lock(root: str) -> Lock:
    """The lock of the project in `root`, if there is one. Raises RuntimeEnvSetupError if it is damaged or stale."""
    if not root:
        return Lock()
    path = os.path.join(root, LOCK_FILE)
    try:
        lock = Lock(read_text(path))
    except ValueError as error:
        raise RuntimeEnvSetupError(
            f"the lock file {path} cannot be read ({error}): write it again with `uv lock`. {TURN_OFF}"
        ) from None
    changed = [name for each in lock.packages if each.folder for name in _changed(root, each)]
    if changed and _uv_finds_stale(root):
        raise RuntimeEnvSetupError(
            f"the lock file {path} is out of date: pyproject.toml has other requirements for {', '.join(changed)}, "
            f"which workers would not get. Run `uv lock`, or `uv run` without --frozen and --no-sync. {TURN_OFF}"
        )
    return lock


def _changed(root: str, package: Locked) -> list[str]:
    text = read_text(os.path.join(root, package.folder, "pyproject.toml"))
    try:
        return changed_requirements(package, tomllib.loads(text))
    except (ValueError, TypeError, AttributeError, KeyError):  # Judging the file's syntax is left to uv.
        return []


def _uv_finds_stale(root: str) -> bool:
    """False if uv cannot be asked. Workers get what the driver has in either case."""
    from uv import find_uv_bin

    inherited = child_environment(os.environ)
    environ = {name: value for name, value in inherited.items() if name not in ("UV_FROZEN", "UV_WORKING_DIR")}
    try:
        command = [environ.get("UV") or find_uv_bin(), "lock", "--check", "--offline", "--project", root]
        done = subprocess.run(command, env=environ, input=b"", capture_output=True, timeout=CHECK_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.returncode != 0


class Pinning:
    """Builds the package of `Project.packages`."""

    def __init__(self, root: str, lock: Lock, sites: list[str], bytes_max: int) -> None:
        self._root = root
        self._lock = lock
        self._installed = distributions(sites)
        self._bytes_max = bytes_max
        self._files: dict[str, bytes] = {}
        self._indexes = functools.cache(functools.partial(configured_indexes, root))

    def archive(self) -> bytes:
        """Raises OSError, and ValueError if the local packages are too large."""
        self._add({PINS_FILE: msgspec.json.encode(Pins(sysconfig.get_platform(), self._pins()))})
        return archive_of(self._files)

    def _pins(self) -> list[Pin]:
        markers = self._lock.markers({name: each.version for name, each in self._installed.items()})
        matching = [each for each in self._lock.packages if self._is_installed(each)]
        # One version may be locked from several indexes, for extras of which only one is in use.
        here = {each.name: each for each in sorted(matching, key=markers.__contains__)}
        pins = []
        for package in self._lock.packages:
            is_installed = here.get(package.name) is package
            is_replaced = package.name in self._installed and package.name not in here
            is_needed = is_installed or (markers.get(package) and not is_replaced)
            if is_needed and not package.folder and package.name not in OF_THE_NODE:
                pin = Pin(package.name, package.version, marker=markers.get(package, ""), is_installed=is_installed)
                pins.append(self._locked(pin, package.source, package.hashes))
        others = [each for name, each in self._installed.items() if name not in here and name not in OF_THE_NODE]
        unlocked = [self._unlocked(each) for each in others if not each.is_editable]
        required = {name for pin in unlocked if not pin.is_sent for name in self._installed[pin.name].requires()}
        pins += [replace(pin, is_dependency=pin.name in required) for pin in unlocked]
        for each in others:
            if each.is_editable and each.read("entry_points.txt"):  # This gives tasks the project's commands.
                self._add(each.wheel(each.metadata(), "py3-none-any"))
                pins.append(Pin(each.name, each.version, is_sent=True))
        return pins

    def _is_installed(self, package: Locked) -> bool:
        own = self._installed.get(package.name)
        if own is None or own.version != package.version or own.is_editable or package.folder:
            return False
        if "path" in package.source:
            return os.path.basename(own.local_path) == os.path.basename(package.source["path"])
        return ("registry" in package.source) == (not own.origin)

    def _locked(self, pin: Pin, source: dict[str, str], hashes: tuple[str, ...]) -> Pin:
        if "registry" in source:
            index = index_at(source["registry"], self._root)
            if index.is_local:
                return self._sent(pin, _wheels_in(index, pin))
            index = next((each for each in self._indexes(False) if each.address == index.address), index)
            return replace(pin, options=index.lines(), hashes=hashes)
        if pin.is_installed:
            return self._direct(pin, self._installed[pin.name])
        if "git" in source:
            from urllib.parse import parse_qs, urlsplit

            url = urlsplit(source["git"])
            inner = parse_qs(url.query).get("subdirectory", [""])[0]
            return replace(pin, url=_url(f"git+{url.scheme}://{url.netloc}{url.path}@{url.fragment}", inner))
        if "url" in source:
            return replace(pin, url=_url(source["url"], source.get("subdirectory", "")))
        return self._sent(pin, [os.path.join(self._root, source.get("path", ""))])

    def _unlocked(self, own: Distribution) -> Pin:
        pin = Pin(own.name, own.version, is_locked=False)
        if own.origin:
            return self._direct(pin, own)
        indexes = self._indexes(True)
        if wheels := [path for index in indexes if index.is_local for path in _wheels_in(index, pin)]:
            return self._sent(pin, wheels)
        # Only an index of its own has a build such as 2.5+cpu.
        usable = [index for index in indexes if not index.is_explicit or "+" in own.version]
        return replace(pin, options=tuple(line for index in usable for line in index.lines()))

    def _direct(self, pin: Pin, own: Distribution) -> Pin:
        """Pins a package that was installed from a path or URL. Nodes may have no access to a repository."""
        repository = own.origin.get("vcs_info")
        if own.local_path or (repository and own.tag.endswith("-any")):
            return self._sent(pin, [own.local_path])
        url = own.origin["url"]
        if repository:
            url = f"{repository['vcs']}+{url}@{repository['commit_id']}"
        return replace(pin, url=_url(url, own.origin.get("subdirectory", "")))

    def _sent(self, pin: Pin, paths: list[str]) -> Pin:
        """Sends the wheels among these paths, or else what is installed."""
        wheels = [path for path in paths if path.endswith(".whl") and os.path.isfile(path)]
        for path in wheels:
            self._check_room(path, os.path.getsize(path))
            with open(path, "rb") as file:
                self._files[os.path.basename(path)] = file.read()
        if not wheels and pin.is_installed:
            own = self._installed[pin.name]
            self._add(own.wheel(own.content(), own.tag))
        return replace(pin, is_sent=True)

    def _add(self, files: Files) -> None:
        for name, data in files.items():
            self._check_room(name, len(data))
            self._files[name] = data

    def _check_room(self, name: str, size_bytes: int) -> None:
        if sum(map(len, self._files.values())) + size_bytes > self._bytes_max:
            raise ValueError(
                f"with {name}, its local packages have more than {self._bytes_max:,} bytes (the setting "
                "package_bytes_max): serve the large ones from an index"
            )


def _url(url: str, subdirectory: str) -> str:
    return f"{url}#subdirectory={subdirectory}" if subdirectory else url


def _wheels_in(index: Index, pin: Pin) -> list[str]:
    """The package's wheels for Linux in a local index."""
    found = []
    for folder in (index.location, os.path.join(index.location, pin.name)):
        for entry in names_in(folder):
            name, _, rest = entry.partition("-")
            is_for_linux = entry.endswith("-any.whl") or "linux" in rest
            if rest.startswith(f"{pin.version}-") and is_for_linux and normal_name(name) == pin.name:
                found.append(os.path.join(folder, entry))
    return found
