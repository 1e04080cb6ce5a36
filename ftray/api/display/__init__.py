"""What a driver shows to its user: progress and tracebacks."""
