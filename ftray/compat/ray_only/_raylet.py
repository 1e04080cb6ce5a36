"""Ray's extension module, from which libraries import the classes of references and ids."""

from __future__ import annotations

from typing import Any

from ftray import DynamicObjectRefGenerator, ObjectRef, ObjectRefGenerator
from ftray.base.ids import (
    ActorClassID,
    ActorID,
    FunctionID,
    JobID,
    NodeID,
    PlacementGroupID,
    TaskID,
    UniqueID,
    WorkerID,
)
from ftray.raylet.scheduling.resources import UNITS_PER_ONE

__all__ = [
    "ActorClassID", "ActorID", "DynamicObjectRefGenerator", "FunctionID", "JobID", "NodeID", "ObjectID", "ObjectRef",
    "ObjectRefGenerator", "PlacementGroupID", "StreamingObjectRefGenerator", "TaskID", "UniqueID", "WorkerID",
]  # fmt: skip

ObjectID = ObjectRef
StreamingObjectRefGenerator = ObjectRefGenerator
RAY_NODE_ID_KEY = "ray.io/node-id"
RESOURCE_UNIT_SCALING = UNITS_PER_ONE


def __getattr__(name: str) -> Any:
    """Loads the GCS client late, because most importers are workers that never use it."""
    if name != "GcsClient":
        raise AttributeError(f"module 'ray._raylet' has no attribute {name!r}")
    from ftray.compat.raylibs.gcs_client import GcsClient

    return GcsClient
