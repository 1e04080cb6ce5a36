"""The entry point of the `ray` command of an installed Ray."""
