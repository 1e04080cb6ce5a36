"""A worker process: it runs tasks, or hosts an actor."""
