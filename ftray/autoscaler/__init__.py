"""Adds nodes when work waits for resources, and removes idle ones. See docs/autoscaling.md."""
