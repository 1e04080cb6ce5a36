"""A raylet's shell around the logic of owner recovery."""
