"""Object references and values: `put`, `get`, `wait`, borrowing, and the client of the object store."""
