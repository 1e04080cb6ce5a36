"""The files that each checkpointed call has used, and the actors that it has called."""
