"""The copies of durable actors' state: what holders keep, and the client that reads and writes them."""
