"""Measures that others have defined: the single-node shapes of Ray's scalability envelope, and Task Bench's METG."""
