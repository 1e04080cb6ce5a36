"""A node's object store: the allocation and spilling logic (pure), and the shared memory itself (`arena`, a shell)."""
