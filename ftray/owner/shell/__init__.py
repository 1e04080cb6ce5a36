"""The owner's I/O: it passes events to the owner's state, and carries out the effects that the state queues."""
