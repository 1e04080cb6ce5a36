"""The command line of the searches, with one module for each."""
