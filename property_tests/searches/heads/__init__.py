"""The simulation of Raft heads and their clients, without raylets or workers: the searches `heads` and `week`."""
