"""Additions to `ray.util.state`."""
