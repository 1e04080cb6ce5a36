"""Additions to `ray.dashboard`."""
