"""The version and commit that `ray` reports."""

from __future__ import annotations

from ftray.compat.raylibs.installed import reported_ray

version = reported_ray().version
commit = reported_ray().commit
