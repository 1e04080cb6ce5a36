"""Drains a node, and starts successors for owners that exit gracefully."""
