"""What the public functions use to query the cluster."""
