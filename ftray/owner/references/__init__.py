"""Ownership (logic): reference counting, task dispatch, retries and object reconstruction."""
