"""The simulation of Raft heads and their clients, without raylets or workers: `ftray sim run` and `ftray sim week`."""
