"""Connects `init`, remote functions and actors to `features/checkpoints`, which imports nothing of the API."""
