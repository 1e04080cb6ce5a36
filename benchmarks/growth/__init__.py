"""The growth of each feature's time and memory with its work, through each interface."""
