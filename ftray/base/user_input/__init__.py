"""Reads what users write: text, JSON and TOML files, and sizes."""
