"""A raylet's shells for memory management: the memory monitor, and the measurement of tasks."""
