"""The process of a node: a raylet with the features that attach to it."""
