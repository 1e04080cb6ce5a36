"""Finds the project of a driver, with its packages and editable installations, and describes it for nodes."""
