"""What a driver shows to its user: the output of workers, progress, tracebacks and traces."""
