"""The runtime inside a driver or worker process: objects, task submission and task execution."""

from __future__ import annotations

from ftray.serialization.pickled_names import install_aliases

install_aliases()
