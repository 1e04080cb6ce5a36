"""Counts the words of many files in parallel."""
