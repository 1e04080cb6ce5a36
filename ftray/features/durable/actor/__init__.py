"""Runs a durable actor, which answers a call only once the call's effect on its state is committed to the replicas."""
