"""Grants the node's resources and workers to leases, actors and placement groups."""
