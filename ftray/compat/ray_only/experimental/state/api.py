"""The former place of the state API's functions."""

from __future__ import annotations

from ftray.util.state import *  # noqa: F403
