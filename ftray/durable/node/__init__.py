"""Copies of durable actors' state: in memory, on a head's disk, and their repair."""
