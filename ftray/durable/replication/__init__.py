"""The copies of durable actors' state: what state replicas keep, and the client that reads and writes them."""
