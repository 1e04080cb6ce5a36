"""Validators of the runtime's states, which tests and searches call between two steps. They read private fields."""
