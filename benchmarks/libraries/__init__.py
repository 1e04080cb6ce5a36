"""The suite `libraries`: programs of libraries that import ray, on ftray and on Ray."""
