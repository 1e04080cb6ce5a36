"""The parts of Ray's dashboard that its clients import."""
