"""What `init` and `shutdown` use: checks of arguments, joining a node, and uploading the program's files."""
