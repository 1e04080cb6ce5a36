"""Progress that a task saves for its later attempts."""
