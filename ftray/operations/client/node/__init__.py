"""The part of a node that admits clients."""
