"""Tests that search for failures: properties for hypothesis, searches in the simulator, and fuzzers."""
