"""Settings that keep Ray and the libraries from contacting anything outside this machine."""

from __future__ import annotations

from pathlib import Path

from ftray.perf import isolation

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


def private_home(folder: Path) -> dict[str, str]:
    """Makes `folder` a home for one run, and returns the environment for it. Libraries keep profiles and databases in
    the home folder, and a user's profile may name a server. This home also keeps Ray from asking the clouds' metadata
    addresses."""
    folder.mkdir(parents=True, exist_ok=True)
    return {**TELEMETRY_OFF, **isolation.private_home(str(folder))}
