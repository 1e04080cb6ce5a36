"""A checkpointed function's part in the keys of its calls, and what the directory knew of it.

Role: shell, in the submitter, once for each function and site.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

from ftray.api.checkpoints.evidence import code_hasher, substitute
from ftray.base.hash_seed import SEED_VARIABLE, format_seed
from ftray.features.checkpoints.calls import History, Key
from ftray.features.checkpoints.fingerprint import (
    Fingerprinter,
    UnstableError,
    VersionedFingerprinter,
    combine,
    inputs_of,
)
from ftray.features.checkpoints.first_keys import FirstFingerprinter
from ftray.features.checkpoints.requests import Address
from ftray.features.checkpoints.session import checkpoints_of
from ftray.features.checkpoints.tally import NOT_STORED, Profile, decode_profile, profile_record, why_missing
from ftray.features.core import Core
from ftray.runtime_env import decode

PARTS_MAX = 1_000
"""The most variables of a function that can be named as the reason why its key has changed."""


def first_hasher(inputs: list[bytes] | None) -> Fingerprinter:
    return FirstFingerprinter(partial(substitute, inputs, first_release=True))


def hash_arguments(hasher: Fingerprinter, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Raises UnstableError."""
    parts = [hasher.digest(value, f"argument {index}") for index, value in enumerate(args, 1)]
    parts += [hasher.digest((name, value), f"argument {name!r}") for name, value in kwargs.items()]
    return combine(b"%d" % len(args), *parts)


def _environment_part(own: str, inherited: str, mentioned: set[str], with_files: bool = False) -> list[Any]:
    """What counts of a runtime environment: the task's own fields, installed packages, and the variables that its code
    names."""
    environment = decode(own)
    parent = decode(inherited)
    variables = environment.env_vars()
    before = parent.env_vars()
    counted = {"pip", "uv", *(("working_dir", "py_modules") if with_files else ())}
    fields = [
        (name, repr(value))
        for name, value in sorted(environment.items())
        if name not in ("env_vars", "config") and (name in counted or value != parent.get(name))
    ]
    return fields + [(name, x) for name, x in sorted(variables.items()) if name in mentioned or x != before.get(name)]


class Code:
    """The hash of a function, or of its `version`. Asks `driver` for its profile. Raises UnstableError."""

    def __init__(
        self, core: Core, function: Any, name: str, count: int, version: str | int | None, driver: Address
    ) -> None:
        self._name = name
        self._count = count
        self._version = version
        earlier = checkpoints_of(core).requests.ask(driver, "profile", name)
        self._profile = profile = None if earlier is None else decode_profile(earlier)
        """None if the function had no checkpoints."""
        if version is None:
            hasher = code_hasher(core)
            self.digest = hasher.digest(function)
            python = b"%d.%d" % sys.version_info[:2]
            self._parts = {"Python": python, **dict(islice(hasher.parts.items(), PARTS_MAX)), "its code": self.digest}
        else:
            hasher = VersionedFingerprinter(partial(substitute, None))
            self.digest = hasher.digest(inputs_of(function), "its closure")
            self._parts = {"checkpoint_version": combine(ascii(version).encode()), "its closure": self.digest}
        bodies = {ascii(each): digest for each, digest in islice(hasher.bodies.items(), PARTS_MAX)}
        self.definitions = {**bodies, "its version": ascii(version).encode()}
        """The parts of the hash that only an edit changes (`runs.Variant`)."""
        self.variables = [each for each in islice(hasher.parts, PARTS_MAX) if each.isidentifier()]
        self.classes = hasher.classes
        self._strings = hasher.strings
        self._cluster_seed = core.runtime.config.hash_seed if hasher.calls_hash else None
        """The cluster's hash seed, if the results may depend on it."""
        self._first: tuple[bytes, set[str], bool] | None = None
        if version is None and profile is not None and profile.unverified and not hasher.calls_hash:
            with suppress(UnstableError):
                hasher = first_hasher(None)
                self._first = hasher.digest(function), hasher.strings, hasher.sources.incomplete

    def keys(self, environment: str, inherited: str) -> tuple[Key, Key | None, History]:
        """In a packed runtime environment: its key, and that of the first release if it has such records."""
        if self._version is None:
            counted = _environment_part(environment, inherited, self._strings)
            if self._cluster_seed is not None:
                counted.append(decode(environment).env_vars().get(SEED_VARIABLE) or format_seed(self._cluster_seed))
            key = self._key(self.digest, (sys.version_info[:2], self._name, self._count, counted, "with evidence"))
        else:
            before = decode(inherited).env_vars().items()
            counted = [each for each in sorted(decode(environment).env_vars().items()) if each not in before]
            key = self._key(self.digest, (self._version, self._name, self._count, counted))
        first = None
        if self._first is not None:
            digest, strings, with_files = self._first
            its_own = _environment_part(environment, inherited, strings, with_files)
            first = self._key(digest, (sys.version_info[:2], self._name, self._count, its_own))
        parts = {**self._parts, "its runtime_env": combine(ascii(counted).encode()), "num_returns": b"%d" % self._count}
        return key, first, self._history(parts)

    def _key(self, digest: bytes, context: tuple[Any, ...]) -> Key:
        label = digest if "<" in self._name else self._name.encode()  # Closures and lambdas share their names.
        return Key(label, combine(digest, ascii(context).encode()))

    def _history(self, parts: dict[str, bytes]) -> History:
        before = self._profile
        now = Profile(parts, before is not None and before.unverified)
        why = why_missing(before.parts, parts) if before is not None and before.parts else NOT_STORED
        return History(before is not None, why, None if now == before else profile_record(now))
