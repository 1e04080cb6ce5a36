"""Raylet: the node process, with its worker pool, fork server, log capture and sessions."""
