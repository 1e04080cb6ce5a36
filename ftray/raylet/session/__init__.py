"""Starts node processes and finds them: specifications, session folders, addresses and the machine's resources."""
