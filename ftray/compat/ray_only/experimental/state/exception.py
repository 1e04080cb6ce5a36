"""The former name of `ray.util.state.exception`."""

from __future__ import annotations

from ftray.util.state.exception import *  # noqa: F403
