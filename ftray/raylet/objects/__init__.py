"""The node's object store: requests of clients, spilling, and transfers between nodes."""
