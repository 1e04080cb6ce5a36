"""The tests with other programs. Those of libraries and providers need environments of their own."""

from __future__ import annotations

collect_ignore = ["libraries", "providers"]
