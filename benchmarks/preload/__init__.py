"""The suite `preload`: the start of workers that import a large library."""
