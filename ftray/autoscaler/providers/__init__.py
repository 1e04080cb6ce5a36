"""The providers, by the name that a cluster file gives.

Each module defines the structs `Options` and `NodeOptions`, for the file's settings, and `create(options, access)`. It
imports its client library only in `create`. It may define `implied_labels(options, node_type)`, which become the
type's default labels when the file is read, so that the planner sees them too.
"""

from __future__ import annotations

import importlib
from types import ModuleType

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Provider
from ftray.autoscaler.spec import ClusterSpec

NAMES = ("local", "kubernetes", "slurm")


def module_of(name: str) -> ModuleType:
    """The module of the provider `name`, one of `NAMES`."""
    return importlib.import_module(f"{__name__}.{name}")


def create_provider(spec: ClusterSpec, access: ClusterAccess) -> Provider:
    """Raises ProviderError."""
    module = module_of(spec.provider)
    provider: Provider = module.create(msgspec.convert(spec.provider_options, module.Options), access)
    return provider
