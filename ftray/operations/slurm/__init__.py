"""Runs nodes in Slurm jobs: a whole cluster for `ftray slurm run`, and single nodes for the autoscaler."""
