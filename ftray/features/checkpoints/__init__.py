"""Resumable jobs: stores the results of tasks, and finds them again in a later run (docs/internals/checkpoints.md)."""
