"""Additions to `ray.experimental`."""
