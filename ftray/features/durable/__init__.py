"""Durable actors, whose state survives the loss of any process or node.

docs/internals/durability.md has the protocols.
"""
