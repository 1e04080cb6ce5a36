"""Job submission: starting and supervising entrypoints, and the client of the Jobs REST API."""
