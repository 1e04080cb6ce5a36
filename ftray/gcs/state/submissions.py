"""How submitted jobs appear in the GCS tables."""

from __future__ import annotations

NAMESPACE = "_ftray_jobs"
"""The namespace of each submission's supervisor actor, and of the job record that holds its packages."""
