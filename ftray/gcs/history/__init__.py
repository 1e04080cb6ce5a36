"""The logic of the cluster's history: events, their storage format and limits, and incidents."""
