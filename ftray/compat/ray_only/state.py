"""The former name of `ray._private.state`."""

from __future__ import annotations

from ftray.compat.ray_only._private.state import *  # noqa: F403
