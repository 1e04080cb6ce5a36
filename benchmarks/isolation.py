"""The environment variables with which Ray and its libraries contact nothing outside this machine.

Role: shell. When Ray starts, it queries the metadata addresses of the cloud providers, even with usage statistics off,
unless it finds a cluster configuration in the home directory. So it gets a private home with an empty configuration.
Libraries keep their profiles and databases there too, and a user's own profile may name a server.
"""

from __future__ import annotations

import site
from pathlib import Path

TELEMETRY_OFF = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "DAFT_ANALYTICS_ENABLED": "0",
    "DO_NOT_TRACK": "1",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "GLOO_SOCKET_IFNAME": "lo",
    "HAMILTON_TELEMETRY_ENABLED": "false",
    "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "RAY_USAGE_STATS_ENABLED": "0",
    "SCARF_NO_ANALYTICS": "true",
}
RAY_WARNINGS_OFF = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0", "RAY_DEDUP_LOGS": "0"}


def private_home(folder: str | Path) -> dict[str, str]:
    """Makes a folder the home of one run. Returns the environment variables to set."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    Path(folder, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    # Python finds packages from `pip install --user` through the home directory.
    return {**TELEMETRY_OFF, **RAY_WARNINGS_OFF, "HOME": str(folder), "PYTHONUSERBASE": site.getuserbase()}
