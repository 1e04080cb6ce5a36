"""A task that reports the GPUs it may use. Drivers and their workers import this module."""

from __future__ import annotations

import os
from typing import Any

import ftray

SEEN = "CUDA_VISIBLE_DEVICES"


def seen() -> tuple[str | None, list[Any]]:
    ids = ftray.get_gpu_ids()
    assert ftray.get_runtime_context().get_accelerator_ids() == {"GPU": [str(each) for each in ids]}
    return os.environ.get(SEEN), ids
