"""The environment in which the benchmarks run Ray, so that it contacts nothing outside this machine.

Role: shell. When Ray starts, it queries the metadata addresses of the cloud providers, even with usage statistics off,
unless it finds a cluster configuration in the home directory. So it gets a private home with an empty configuration.
"""

from __future__ import annotations

import site
from pathlib import Path

SETTINGS = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0", "RAY_DEDUP_LOGS": "0"}
"""No usage statistics, and no warnings about settings."""


def private_home(folder: str) -> dict[str, str]:
    """Prepares a temporary folder as Ray's home. Returns the environment variables to set."""
    Path(folder, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    # Python finds packages from `pip install --user` through the home directory.
    return {**SETTINGS, "HOME": folder, "PYTHONUSERBASE": site.getuserbase()}
