"""Worker processes: the fork server, the pool, and records of exits."""
