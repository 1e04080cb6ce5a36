"""The former name of `ray.util.state.common`."""

from __future__ import annotations

from ftray.compat.ray_only.util.state.common import *  # noqa: F403
from ftray.util.state.common import *  # noqa: F403
