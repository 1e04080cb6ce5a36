"""What makes a process a driver: joining a node, uploading the program's files, and local mode."""
