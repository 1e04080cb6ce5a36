"""What `system.py` needs where Python is not plain Linux: on macOS and Windows, and in programs that patch it."""
