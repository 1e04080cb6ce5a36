"""The former place of the state API's functions."""

from __future__ import annotations

from ftray.compat.ray_only.util.state.api import *  # noqa: F403
from ftray.util.state import *  # noqa: F403
