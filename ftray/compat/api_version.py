"""The release of Ray whose API ftray has."""

from __future__ import annotations

RAY_VERSION = "2.61.0"
