"""Cluster membership, jobs, and the links between raylets."""
