"""The former name of `ray._common.usage.usage_lib`."""

from __future__ import annotations

from ftray.compat.ray_only._common.usage.usage_lib import *  # noqa: F403
