"""Runs tasks in a worker and sends their replies."""
