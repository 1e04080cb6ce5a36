"""The lowest layer of a driver or worker: its lock, its task context, waiting, and helper threads."""
