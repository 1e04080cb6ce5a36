"""Memory management for workers: estimates, measurements, and the kills that keep a node alive."""
