"""The parts of the harness that only the shipped workloads need. `ftray.chaos` has those that users' programs need."""
