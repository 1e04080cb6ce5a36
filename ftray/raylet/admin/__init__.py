"""Answers the queries of the command line."""
