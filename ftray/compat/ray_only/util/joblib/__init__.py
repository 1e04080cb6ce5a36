"""Additions to `ray.util.joblib`."""
