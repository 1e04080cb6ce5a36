"""Connects `init`, remote functions and actors to checkpoints. This package is in the layer of `ftray.api`."""
