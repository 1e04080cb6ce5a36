"""What projects use of three helper modules of Ray's, for environments in which no installed Ray provides them."""
