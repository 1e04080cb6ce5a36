"""Stands in for `ray._private.ray_constants`, with the constants that also hold under the alias."""

from __future__ import annotations

from ftray.compat.substitutes.common_utils import env_bool as env_bool
from ftray.compat.substitutes.common_utils import env_float as env_float
from ftray.compat.substitutes.common_utils import env_integer as env_integer
from ftray.raylet.scheduling.resources import UNITS_PER_ONE

DEFAULT_PORT = 6379
DEFAULT_DASHBOARD_IP = "127.0.0.1"
DEFAULT_DASHBOARD_PORT = 8265
MIN_RESOURCE_GRANULARITY = 1 / UNITS_PER_ONE
RAY_ADDRESS_ENVIRONMENT_VARIABLE = "RAY_ADDRESS"
RAY_API_SERVER_ADDRESS_ENVIRONMENT_VARIABLE = "RAY_API_SERVER_ADDRESS"
REDIS_DEFAULT_PASSWORD = ""
