"""Resource accounting and lease scheduling. Pure logic."""
