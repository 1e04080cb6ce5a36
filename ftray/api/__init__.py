"""The public API: the implementation of the names that `ftray` exports."""
