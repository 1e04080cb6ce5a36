"""What remote functions and actors use: options, arguments, placement and saved progress."""
