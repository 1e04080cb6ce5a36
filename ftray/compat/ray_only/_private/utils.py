"""Small functions of Ray's core, including those that have since moved to `ray._common.utils`."""

from __future__ import annotations

import os

import ftray
from ftray.compat.substitutes.common_utils import *  # noqa: F403
from ftray.raylet.session import machine
from ftray.raylet.session.folders import default_root

INT32_MAX = 2**31 - 1


def get_ray_doc_version() -> str:
    """The version of Ray's documentation to which the links in Ray's messages point."""
    return f"releases-{ftray.__version__}"


def get_ray_temp_dir() -> str:
    """The folder that holds the sessions of this machine."""
    return os.environ.get("FTRAY_SESSION_ROOT") or default_root()


def get_num_cpus(override_docker_cpu_warning: bool = False, truncate: bool = True) -> int:
    """The CPUs that a node on this machine offers by default."""
    return machine.usable_cpus()
