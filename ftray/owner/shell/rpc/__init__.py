"""Connections of a driver or worker to its raylet, the GCS and other workers."""
