"""What all parts of a raylet share: the table of clients, message routing, logs and traces."""
