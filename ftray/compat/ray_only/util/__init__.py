"""Additions to `ray.util`."""
