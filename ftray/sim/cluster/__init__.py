"""Whole clusters on the simulated kernel: production heads, raylets, fork servers, workers and a driver."""
