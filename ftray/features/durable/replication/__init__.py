"""The replication of durable actors' state: a copy, its file format, and the clients that read and write copies."""
