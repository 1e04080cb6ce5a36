"""What Ray's core and libraries share. Its plain helper modules come from the installed Ray."""
